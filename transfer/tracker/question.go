package tracker

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Question asks a node for a small document or fact about a repository.
type Question struct {
	Kind       Kind
	Repository oci.Repository
	Reference  oci.Reference // a tag or a digest, see Kind; zero for the repository as a whole
	N          int           // ListTags: the page size; 0 means all
	Last       string        // ListTags: the tag to start after. ListReferrers: the artifact type
	Accept     []string      // media types
	CachedOnly bool          // the node answers from its own cache and asks no other node and no upstream
	Token      string        // allows pulls from Repository at the upstream; a secret. "" means the farm's own credential
	Node       string        // the ordinary member that asks; "" for this node and for trusted ones
	Blob       bool          // GetVisibility and CheckAccess: Reference is the digest of a blob, not of a manifest
}

// A Kind says what a Question asks for.
type Kind int

// The kinds of questions. The comment names the fields of Question and Answer that belong to each.
const (
	ResolveTag    Kind = iota + 1 // Reference is a tag; the answer has its descriptor. From a cache, no Digest: there is no such tag
	GetManifest                   // Reference is a digest; the answer has the manifest as Body
	StatBlob                      // Reference is the digest of a blob; the answer has its Size if the repository has it
	ListTags                      // the answer has one page of tags as Body
	ListReferrers                 // Reference is a manifest's digest; the answer has the index of its referrers as Body
	GetVisibility                 // who may read the repository; the answer has Visibility
	CheckAccess                   // whether Token may read the repository; an error if not
)

// An Answer is what a node replies to a Question.
type Answer struct {
	Digest    oci.Digest
	MediaType string
	Size      int64 // bytes
	Body      []byte
	Link      string        // ListTags: the Link header that leads to the next page
	Stale     bool          // the upstream did not answer; this is the last known answer. GetManifest: MediaType may be a guess
	Age       time.Duration // time since the upstream gave the answer
	Via       []string      // the nodes that have passed the answer on, the last one last; none when this node has asked the upstream
	Filtered  bool          // ListReferrers: only the wanted artifact type is in Body
	Linked    bool          // the upstream repository itself has confirmed Digest

	Visibility    Visibility    // of the repository
	VisibilityAge time.Duration // time since the upstream showed Visibility and FarmMayRead
	FarmMayRead   bool          // the farm's own credential can read the repository, although it is not public
}

// Visibility says to whom an upstream shows a repository.
type Visibility int

// The visibilities of a repository.
const (
	UnknownVisibility Visibility = iota
	Public                       // everybody may read it
	Private                      // the upstream asks for a credential
	Hidden                       // without a right credential the upstream says that the repository does not exist
)

package tracker

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Query requests an upstream's metadata about a repository from a server.
type Query struct {
	Kind       Kind
	Repository oci.Repository
	Reference  oci.Reference // a tag or a digest, see Kind
	N          int           // ListTags: the page size; 0 means all
	Last       string        // ListTags: the tag to start after. ListReferrers: the artifact type
	Accept     []string      // ResolveTag: media types

	Anonymous bool // accept only a response that any client may see
	// Allows pulls from Repository at the upstream; a secret. QueryOwner fills it in, unless Anonymous is set.
	Token string
	// The server only tries Token at the upstream. Response.Private says that it allows pulls from the whole
	// repository.
	CheckToken bool
	CachedOnly bool // the server responds from its own cache, regardless of age
	// StatBlob: no client waits for the blob. The response has no Digest if the link lacks its proof.
	Background bool

	// Patience is how long QueryOwner waits for the owner before it queries the next server too. 0 means for as long as
	// the owner is alive. It is not sent.
	Patience time.Duration
}

// A Kind is the type of a Query.
type Kind int

// The kinds of queries. The comment names the fields of Query and Response that belong to each.
const (
	ResolveTag    Kind = iota + 1 // Reference is a tag; the response has its descriptor
	GetManifest                   // Reference is a digest; Body is the manifest, unless CachedOnly is set
	StatBlob                      // Reference is a blob's digest; the response has its Size
	ListTags                      // the response has one page of tags as Body
	ListReferrers                 // Reference is a manifest's digest; Body is the index of its referrers
)

// A Response is a server's reply to a Query.
type Response struct {
	Digest     oci.Digest
	MediaType  string
	Size       int64 // bytes; -1 if the upstream has named none
	Body       []byte
	LinkHeader string // ListTags: the Link header that leads to the next page
	Filtered   bool   // ListReferrers: only the wanted artifact type is in Body

	Private bool // the response needed a credential
	Shared  bool // that credential was the farm's own, in a repository that the operator shares
	Gone    bool // CachedOnly: the upstream has refused the last request, or has not found the content

	Age time.Duration // time since the upstream was queried

	IsRemote bool // set by QueryOwner: another node has responded
}

package tracker

import (
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Query asks a server for metadata about an upstream repository.
type Query struct {
	Kind       Kind
	Repository oci.Repository
	Reference  oci.Reference // a tag or a digest, see Kind
	N          int           // ListTags: the page size; 0 means all
	Last       string        // ListTags: the tag to start after. ListReferrers: the artifact type
	Accept     []string      // ResolveTag: media types

	Anonymous bool // accept only a response that any client may see
	// Token is a secret that authorizes upstream pulls from Repository. QueryOwner fills it in unless Anonymous is set.
	Token string
	// CheckToken asks the server only to validate Token with the upstream. In the response, Private is set if the token
	// authorizes pulls from the entire repository.
	CheckToken bool
	CachedOnly bool // the server responds from its own cache, regardless of age
	// Background marks a query that no client is waiting for. The response to a StatBlob query has no Digest unless the
	// server has verified that the blob belongs to the repository. A GetManifest query asks the server to report a pull
	// to the upstream, and has an empty response.
	Background bool
	// LikelyPrivate marks a StatBlob query for a blob that the sender has seen only in private manifests. The server
	// then tries Token before anonymous access.
	LikelyPrivate bool
	// ListedIn is a public manifest that lists Reference, or zero if the sender knows none. A server that can verify
	// this claim confirms Reference with an old anonymous token.
	ListedIn oci.Digest

	// HedgeDelay is how long QueryOwner waits for the owner before also querying the next server. If zero, it waits as
	// long as the owner is alive. HedgeDelay is not sent to the server.
	HedgeDelay time.Duration
}

// A Kind is the type of a Query.
type Kind int

// Query kinds, with the Query and Response fields that each uses.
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
	Size       int64 // in bytes; -1 if the upstream did not report a size
	Body       []byte
	LinkHeader string // ListTags: the Link header that leads to the next page
	Filtered   bool   // ListReferrers: Body is filtered by artifact type

	Private bool // the upstream required credentials
	Shared  bool // fetched with the farm's credentials from a repository that the operator shares
	Gone    bool // CachedOnly: the last upstream request was denied or returned "not found"
	Missing bool // with Gone: an anonymous request for a tag returned "not found"
	Removed bool // with Gone: the farm removed the record; the upstream did not deny a request

	Age   time.Duration // time since the upstream was queried
	Stamp int64         // orders the responses to one query across servers (ADR 46); 0 if there is none

	IsRemote bool // set by QueryOwner if the response came from another node
}

// Package mirror serves pulls: it decides who may read the content of an upstream registry, finds that content, and
// streams it while it arrives.
//
// Because a digest proves bytes, any node may supply them. Nothing proves the digest of a tag, a list, or a repository
// link (the fact that a repository has a blob), so a node accepts those only from a server or from the upstream itself,
// and caches them. Each cache entry has a Private flag, which records that the upstream refused it without a
// credential. A client gets private content only if the upstream accepts the client's own credential, or if the
// operator shares the repository. Content without an entry is never served.
//
// A pull runs through these files from top to bottom:
//
//	pull.go             the steps for a manifest, a blob and a list; images.go has those for operators
//	backend.go          follows a pin and chooses the backend: the upstream, hosted.go or imports.go
//	upstreambackend.go  the steps for content of an upstream
//
// Two types do the rest, and each can be read alone. accessControl (access.go, permissions.go) decides who may read
// what. It calls resolver, which finds out what the upstream says:
//
//	lookup.go      gets an entry from the cache (cache.go) or from a server; afterFailure says what each failure means
//	resolve.go     the server's side, which queries the upstream; proof.go protects hosted and private content from it
//	refusals.go    what is still served after the upstream has refused it
//	copies.go      the entries that servers copy from each other, for an outage
//	identities.go  chooses the credential for a request
//
// body.go and ranges.go send the bytes of a blob, and prefetch.go fetches layers before the client requests them.
// skipped.go looks after the layers that an engine already has. No read returns a blocked digest (policy.go).
//
// Package transfer moves blobs between nodes, and package registryapi speaks HTTP with clients. All types are safe for
// concurrent use unless they say otherwise.
package mirror

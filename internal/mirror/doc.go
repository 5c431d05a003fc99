// Package mirror serves image pulls. It authorizes access to upstream content, locates the content, and streams it as
// it arrives. [Mirror] serves clients and other nodes, [Images] provides operator functions, and [Upstreams] sends
// requests to upstream registries.
//
// Blobs and manifests can be verified against their digests, so any node may supply them. Tags, lists and repository
// links cannot be verified, so a node accepts them only from a server or the upstream. (A repository link records that
// a repository contains a digest.) Each response is cached as an entry, which is private if the upstream
// required credentials. Private content is served only if the upstream accepts the client's own credentials or the
// operator shares the repository. Content without an entry is never served.
//
// Start reading at pull.go. A pull passes through these files in order:
//
//	pull.go             entry points for manifests, blobs and lists (see images.go for operators)
//	backend.go          follows pins and selects the backend: the upstream, hosted.go or imports.go
//	upstreambackend.go  serves upstream content
//
// The upstream backend relies on two types that can be read independently. accessControl (access.go, permissions.go,
// readable.go) authorizes requests. It calls resolver, which looks up upstream metadata:
//
//	lookup.go      gets an entry from the cache (package record) or a server; afterFailure handles errors
//	resolve.go     queries the upstream on a server
//	verify.go      verifies that an upstream has content that is hosted or private elsewhere
//	rejections.go  determines what can still be served after an upstream rejection
//	polls.go       records the lookups of keep rules and commands, and the effect of pins, for use during outages
//	apiroot.go     remembers which upstreams respond to /v2/, to tell an outage from a deletion
//	former.go      recovers the entries of pinned images after the farm's tokens are replaced
//	identities.go  selects the credentials for a request
//
// body.go and ranges.go send blob data, and prefetch.go fetches layers before the client requests them. skipped.go
// keeps layers cached even if engines no longer request them, and reports.go tells upstreams about pulls of cached
// manifests. Blocked digests are never served (policy.go).
//
// Package transfer moves blobs between nodes, and package registryapi implements the HTTP API. All types are safe for
// concurrent use unless noted otherwise.
package mirror

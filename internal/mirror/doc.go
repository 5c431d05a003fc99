// Package mirror answers pulls: it decides who may read a repository of an upstream registry, finds the content, and
// serves it while it arrives.
//
// Every pull takes two steps. Mirror.Allow decides whether the client may read the repository (access.go). Then Manifest,
// Blob, StatBlob, Tags or Referrers returns the content, from the first source that has it: this node's disk; the node
// that owns the tag or the digest; or, when this node is the owner, the upstream. So the farm asks an upstream once, however
// many clients ask the farm. The same types answer the other nodes, for what this node owns (answers.go).
//
// Where to look:
//
//	access.go       who may read a repository; visibility.go caches the answers
//	permissions.go  whether the upstream accepts a client's own credential
//	upstreams.go    which credential an upstream is asked with
//	cache.go        the cache for answers of upstreams, valid while the nodes that passed them on are trusted
//	members.go      permissions and rate limits for the questions of ordinary members
//	tags.go         the digests of tags, and how long they are cached
//	manifests.go    blobs.go    ranges.go    lists.go    the content, one kind a file
//	body.go         the bytes of a blob on their way to a client, counted by where they came from
//	prefetch.go     which layers are fetched before the client asks for them
//	hosted.go       pulls of repositories that belong to the farm itself
//
// Moving blobs between nodes is left to package transfer, and speaking HTTP with clients to package registryapi. All types
// may be shared by goroutines, unless they say otherwise.
package mirror

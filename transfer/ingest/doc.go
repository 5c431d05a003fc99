// Package ingest downloads blobs from upstream registries into the farm.
//
// A Reader downloads, in order, the pieces of a blob that no other node can supply, creating the piece list if
// necessary. It hashes each piece and passes it to the blob's exchange. All Readers on a node share one Upstreams
// value, which queues downloads, retries after status 429 and caches measured blob sizes.
//
// Package transfer decides whether this node downloads a blob, and package upstream implements the HTTP client. Start
// reading in reader.go. Upstreams and all Reader methods except Run are safe for concurrent use.
package ingest

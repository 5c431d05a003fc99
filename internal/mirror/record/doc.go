// Package record stores what upstreams have said about tags, lists and repository links, and replicates these entries
// between servers (ADR 46). The entries decide whether an image is public, and which digest a tag resolves to during an
// outage.
//
// Each [Entry] has a [Kind], which entry.go documents. Other packages can change an entry's kind, access or times only
// through the transitions in transitions.go, and the methods of [Cache]:
//
//	cache.go      stores the upstream's responses, and removes entries
//	operators.go  records pins, warm-up jobs and polls
//	copies.go     replicates entries between servers
//	stamp.go      determines which of two entries is newer
//	format.go     converts entries for the store and for other nodes
//
// The package sends no requests and authorizes no clients; see package mirror. A [Cache] is safe for concurrent use.
package record

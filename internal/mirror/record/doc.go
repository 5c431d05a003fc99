// Package record stores what upstreams have said about tags, lists and repository links, and replicates these entries
// between servers (ADR 46). The entries decide whether an image is public, and which digest a tag resolves to during an
// outage.
//
// The package sends no requests and authorizes no clients; see package mirror. A [Cache] is safe for concurrent use.
package record

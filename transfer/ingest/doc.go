// Package ingest reads blobs from the upstreams into the farm.
//
// A Reader reads those pieces of one blob that no other node can deliver, in order, and issues the blob's piece list if
// there is none. It hashes each piece and hands it to the blob's exchange. All Readers of a node share its Upstreams,
// which queue the downloads, wait out status 429, and remember sizes that were in doubt.
//
// Package transfer decides whether this node reads a blob at all, and package upstream speaks HTTP. Start reading in
// reader.go. Upstreams and the methods of a Reader other than Run are safe for concurrent use.
package ingest

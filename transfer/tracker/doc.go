// Package tracker determines which node is responsible for a piece of content and which nodes have a copy of a blob.
//
// The ring assigns every digest, tag and list to one node, its owner. Nodes announce each blob to its owner and query
// the owner before contacting an upstream, so the farm fetches everything only once. An owner is called settled once it
// is no longer waiting for announcements.
//
// Start with Tracker in tracker.go, which is safe for concurrent use. RunSearch selects a source using the failover
// policy in package search. Before downloading a blob, a node calls Claim, which defers to any node that has the blob
// or is downloading it. QueryOwner sends a metadata Query to a server, and a Copier replicates metadata between
// servers.
//
// Package mirror handles the queries, and package transfer moves the blobs.
package tracker

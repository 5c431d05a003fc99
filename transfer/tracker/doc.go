// Package tracker determines which node owns a name and which nodes have a blob.
//
// The ring assigns every digest, tag and list to one node, its owner. Nodes announce their blobs to the owners and
// query the owner before they read an upstream, so the farm fetches everything once. RunSearch selects a source
// using the failover policy in package search. Before a node downloads a blob from the upstream, it calls Claim, which
// defers to any node that already has the blob or is reading it.
//
// Package mirror handles the queries, and package transfer moves the blobs. A Tracker is safe for concurrent use.
package tracker

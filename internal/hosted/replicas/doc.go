// Package replicas replicates hosted blobs across servers. Each server runs one Replicator; agents do not use this
// package. Start with Replicator.Replicate for pushes and planner for repairs.
//
// Rendezvous hashing assigns each blob to a subset of the catalog's servers. Replicate sends a blob to these servers
// and waits until enough of them have it on disk. Servers verify the digest of every blob they receive.
//
// Each server repairs only its own replicas. It compares the blobs listed in the catalog with every server's inventory
// to decide which blobs to fetch and which to demote to cached blobs. Gossip supplies addresses, zones and drain states
// but is slow to detect crashes, so a server counts as alive only if it responds.
//
// Replicator.Collect removes blobs that have no repository link. A Replicator is safe for concurrent use.
package replicas

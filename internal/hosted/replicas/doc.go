// Package replicas replicates hosted blobs across servers. Each server runs one Replicator; agents only call
// Replicator.ConfirmLoss. Start with Replicator.Replicate for pushes and planner for repairs.
//
// Rendezvous hashing assigns each blob to a subset of the catalog's servers. Replicate sends a blob to these servers
// and waits until enough of them have it on disk. Servers verify the digest of every blob they receive.
//
// Each server repairs only its own replicas. It periodically fetches every server's inventory (its list of hosted
// blobs) and compares the inventories with the catalog. It then fetches missing replicas and demotes surplus replicas
// to cached blobs. Gossip supplies addresses, zones and drain states. Because gossip is slow to detect crashes, a
// server is considered live only if it responds to these requests.
//
// A damaged replica is missing from its server's inventory. That server also repairs it piece by piece (mend.go), which
// works even if no server has an intact replica.
//
// Replicator.Collect removes blobs that have no repository link, unless they are kept for a deleted image. Remove does
// the same without a grace period, so it first asks all servers about their pushes in progress (pushes.go).
//
// A Replicator is safe for concurrent use.
package replicas

// Package replicas keeps every hosted blob on several nodes of the farm.
//
// The ring names the replica nodes of a blob: those that must keep it. After a push, Replicate sends the blob to them and
// returns when enough of them have it on disk. In small farms StreamUpload forwards the bytes while the client is still
// sending them.
//
// In the background each node repairs what is missing: it compares its hosted blobs with those of the other replica nodes
// and sends copies to nodes that lack them (repairer). After the ring has changed, a node may have blobs that belong on
// other nodes. It keeps them until all replica nodes have them; then its copy becomes an ordinary cached blob.
// A node gives up a copy only while the replica nodes use its ring. Repairs also go on while rings differ, after a delay.
//
// Collect removes blobs that no repository links. A blob that was pushed a short while ago always stays (usage).
//
// Each copy of a manifest has a recovery note beside it, which says what the catalog knows about the manifest. A lost
// catalog is rebuilt from these notes.
//
// An attacker may have taken over an ordinary member: one that is not trusted. It cannot destroy hosted blobs, because a
// node gives up its copy only after several nodes have confirmed theirs (trustedNodes). It cannot fill the disks, because
// blobs that no repository links soon become cached ones (unlinkedCopies). Its recovery notes are only claims
// (noteClaims).
//
// A node hashes every blob that it receives and keeps only what matches the digest. A Replicator may be used by many
// goroutines at once.
package replicas

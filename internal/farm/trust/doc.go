// Package trust authenticates farm members and their roles. Its main type, [Trust], is safe for concurrent use. Start
// reading at [Open] and [Trust.Run].
//
// A node's token determines its farm and role. A server derives the farm's CA from its token and signs its own
// certificate. An agent presents its token to any server, and receives a certificate and the gossip key. Node
// certificates identify the role and agent token, and never expire. A node's ID is the hash of its public key.
// Revocations are signed by the CA and append-only, so nodes merge them without a quorum.
//
// A successor token replaces the CA and the gossip key while the farm keeps running; see [Trust.FinishRotation].
//
// The ID, role and farm are fixed from Open until Run returns. When the token file changes or a rotation locks the node
// out, [Trust.WatchToken] returns and the caller reopens the node. Package peers authorizes calls by role.
package trust

// Package trust decides which nodes are members of a farm, and which of them are servers.
//
// A node's token determines its farm and its role. A server derives the farm's CA from its token and signs its own
// certificate. An agent presents its token to any server, and receives a certificate and the gossip key. A certificate
// names the role and the agent token, and never expires. A node's id is the hash of its public key. Because revocations
// are signed by the CA and only ever added, nodes merge them without a quorum.
//
// A node's id, role and farm are fixed from Open to the end of Run. When the token file changes, WatchToken returns,
// and the caller reopens the node. Package peers checks which role may make which call.
//
// A Trust is safe for concurrent use.
package trust

// Package peers holds the connections between this node and the other nodes of its farm.
//
// A Network opens one gRPC connection to each node that it calls and reuses it for all calls. It also configures the
// gRPC server that accepts the connections of other nodes on the peer listener. All connections begin with mutual TLS.
// Raft and the lanes for pieces (lanes.go) share the listener: their connections are recognised in the handshake.
//
// One table (roles.go) says for each call which of its ends must be a server. The certificate of the connection proves
// the role.
//
// A Network also tracks the Status of each peer in one place, so that a dead node is detected only once. The package
// knows nothing about blobs. Its types are safe for concurrent use unless their comment says otherwise.
package peers

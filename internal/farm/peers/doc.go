// Package peers manages connections to the other nodes in the farm.
//
// A [Network] keeps one reusable gRPC [Conn] per peer and configures the gRPC server on the peer listener. It also
// tracks each peer's [Status], so that all callers share failure detection. Start reading at [Network.Conn].
//
// All connections begin with mutual TLS. Raft streams and lanes (dedicated data connections; see lanes.go) share the
// listener and are distinguished by ALPN. Each RPC has a [Rule] that specifies whether the caller, the callee or both
// must present a server certificate.
//
// Types are safe for concurrent use unless documented otherwise.
package peers

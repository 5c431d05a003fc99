// Package exchange transfers a blob's pieces between this node and its neighbours. It drives the scheduler in package
// swarm with a real clock and network, and serves the Exchange, Piece and Scatter RPCs (see docs/protocol.md). To
// scatter a piece is to send it to a neighbour that has not requested it.
//
// An Exchange handles one piece list. It reads and writes pieces through a Store and reports events to an Observer.
// Package transfer chooses the list and assigns the exchange a Role. All exchanges on a node share one Resources value,
// which limits memory use, bytes in flight and concurrent hashing.
//
// Start reading in exchange.go. All exported types are safe for concurrent use.
package exchange

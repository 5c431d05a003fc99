// Package exchange moves the pieces of one piece list between this node and its neighbours. It drives the scheduler of
// package swarm with a real clock and network, and serves the calls Exchange, Piece and Scatter of docs/protocol.md.
//
// All exchanges of a node share its Resources: the memory for pieces in flight, the send window and the cores that
// hash. An Exchange reads and writes pieces through a Store, and reports to an Observer. It does not know where the
// list came from or who leads the swarm; package transfer decides that, and gives it a Role.
//
// Start reading in exchange.go. All exported types are safe for concurrent use.
package exchange

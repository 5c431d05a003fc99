// Package node puts one Pullonce node together. It creates all packages, connects them, and starts and stops them in the right
// order; what they do is in the packages themselves.
//
//	node.go         Open creates everything from the bottom up
//	run.go          Run starts everything, and says in which order it stops and why
//	directory.go    the members and the ring
//	farmtrust.go    the node's farm and role; package trust, connected with gossip
//	listen.go       listeners; registry.go: the registry's server
//	admin*.go       the admin API's view of the node; access.go: its users and rights of hosted content
//	ready.go        when the node is ready; drain.go: the steps of a drain
//
// A Node runs once. Its methods may be called by several goroutines at the same time.
package node

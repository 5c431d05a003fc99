// Package state is the catalog's content and the rules by which commands change it. It has no clock, no network and no
// goroutine: the same commands give the same state on every voter. Package catalog orders the commands with raft.
//
// The state is a set of copy-on-write trees. Each command creates a new state that shares most nodes with the old one.
// A View is one such state. It never changes, so readers and the goroutine that writes a snapshot block nobody.
//
// Machine applies the log. Reader encodes questions about the state and decodes the answers; View.Answer answers them.
//
// A Machine has one writer, which is raft. Any number of goroutines may call its View method and share a View.
package state

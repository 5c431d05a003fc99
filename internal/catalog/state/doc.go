// Package state defines the catalog's content and the commands that change it. It is deterministic: it uses no clock,
// network or goroutines, so the same commands produce the same state on every replica. Package catalog orders the
// commands with Raft.
//
// A Machine applies each Command in the log to a set of copy-on-write trees. A View is an immutable version of those
// trees, so reads and snapshots never block writes. A Reader sends queries to a replica, where View.Query executes
// them. Start with the actions in command.go, then read Machine.ApplyBatch.
//
// Only Raft modifies a Machine. Machine.View and the Views it returns are safe for concurrent use.
package state

// Package faststart tests fast start with real engines: Docker with the containerd image store, and containerd 2
// through CRI.
//
// All subtests share one farm and run sequentially. Each engine runs twice: with p2pengine as its snapshotter, and with
// its own for comparison. The tests run with `make test-system`.
package faststart

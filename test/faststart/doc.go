// Package faststart tests fast start with real engines: Docker with the containerd image store, and containerd 2
// through CRI.
//
// All subtests share one farm and run sequentially. Each engine runs once with p2pengine as its snapshotter and once
// with its default snapshotter, for comparison. Run the tests with `make test-system`.
package faststart

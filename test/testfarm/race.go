//go:build race

package testfarm

// Slowed reports whether the race detector is on, which makes everything about ten times slower.
const Slowed = true

package testfarm

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// leftoverLimit is how long a swarm may outlive its test. That covers a peer's silence, and a fetch that has to give up
// on an upstream that hangs.
const leftoverLimit = 5 * time.Minute

// checkLeftovers fails the test unless every live and connected node ends all its swarms (P4).
func (f *Farm) checkLeftovers() {
	deadline := time.Now().Add(leftoverLimit)
	for _, n := range f.everAdded {
		for !f.t.Failed() && n.isRunning() && n.Host.IsConnected() {
			left := n.leftovers()
			if left == "" {
				break
			}
			if time.Now().After(deadline) {
				f.t.Errorf("%v after the test, %s has %s; want none", leftoverLimit, n.Name(), left)
			}
			time.Sleep(500 * time.Millisecond)
		}
	}
}

// leftovers describes what the node still keeps for transfers, or returns "". It finds open files only on Linux.
func (n *Node) leftovers() string {
	if stats := n.Transfer(); stats.Swarms > 0 || stats.Registrations > 0 {
		return fmt.Sprintf("%d swarms and %d registrations", stats.Swarms, stats.Registrations)
	}
	descriptors, _ := filepath.Glob("/proc/self/fd/*")
	for _, descriptor := range descriptors {
		path, _ := os.Readlink(descriptor)
		name, isDeleted := strings.CutSuffix(strings.TrimPrefix(path, n.Config.DataDir), " (deleted)")
		if isDeleted && (strings.HasPrefix(name, "/blobs/") || strings.HasPrefix(name, "/partial/")) {
			return "the open file " + path
		}
	}
	return ""
}

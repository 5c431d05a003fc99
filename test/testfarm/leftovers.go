package testfarm

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// leftoverLimit is how long a swarm may outlive its test. It allows an unresponsive peer or upstream to time out.
const leftoverLimit = 5 * time.Minute

// checkLeftovers fails the test if a running, connected node leaks swarms or other transfer resources (P4).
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

// leftovers describes the transfer resources that the node still holds, or returns "". It detects open files only on
// Linux.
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

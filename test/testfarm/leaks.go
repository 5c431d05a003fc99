package testfarm

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// leakTimeout is how long checkLeaks waits for transfers to finish after a test. It is long enough for an unresponsive
// peer or upstream to time out.
const leakTimeout = 5 * time.Minute

// checkLeaks fails the test if a node still holds swarms or other transfer resources (P4). It skips stopped and
// disconnected nodes.
func (f *Farm) checkLeaks() {
	deadline := time.Now().Add(leakTimeout)
	for _, n := range f.everAdded {
		for !f.t.Failed() && n.isRunning() && n.Host.IsConnected() {
			leaked := n.leaks()
			if leaked == "" {
				break
			}
			if time.Now().After(deadline) {
				f.t.Errorf("resource leak: %s still holds %s after waiting %v", n.Name(), leaked, leakTimeout)
			}
			time.Sleep(500 * time.Millisecond)
		}
	}
}

// leaks describes the transfer resources that the node still holds, or returns "" if there are none. Leaked file
// descriptors are detected only on Linux.
func (n *Node) leaks() string {
	if stats := n.Transfer(); stats.Swarms > 0 || stats.Registrations > 0 {
		return fmt.Sprintf("%d swarms and %d registrations", stats.Swarms, stats.Registrations)
	}

	descriptors, _ := filepath.Glob("/proc/self/fd/*")
	for _, descriptor := range descriptors {
		path, _ := os.Readlink(descriptor)
		name, isDeleted := strings.CutSuffix(strings.TrimPrefix(path, n.Config.DataDir), " (deleted)")
		if isDeleted && (strings.HasPrefix(name, "/blobs/") || strings.HasPrefix(name, "/partial/")) {
			return "a descriptor for " + path
		}
	}
	return ""
}

package farmtest

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/testfarm"
)

func statusAt(t *testing.T, n *testfarm.Node) adminapi.FarmStatus {
	t.Helper()
	s, err := n.Admin().Status(t.Context(), 20*time.Second)
	testfarm.NoError(t, err)
	return s
}

func TestStatusReportsLostQuorumFirst(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		f.Nodes[0].Stop()
		f.Nodes[1].Stop()

		for _, wait := range []time.Duration{15 * time.Second, 3 * time.Minute} {
			time.Sleep(wait)
			for _, n := range f.Nodes[2:] {
				s := statusAt(t, n)
				if !strings.HasPrefix(s.Summary, "The farm needs attention: no quorum") {
					t.Errorf("status summary on %s = %q; want it to report the lost quorum first", n.Name(), s.Summary)
				}
				for _, w := range s.Warnings {
					if strings.Contains(w.Advice, "node rm") {
						t.Errorf("advice for %s = %q; want no suggestion to remove a node without a quorum",
							w, w.Advice)
					}
				}
			}
		}
	})
}

func TestStatusReportsBlockedUDPPort(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		blocked := f.Nodes[2]
		blocked.Host.DropUDP(true)
		time.Sleep(time.Minute)
		s := statusAt(t, f.Nodes[0])
		if len(s.Warnings) != 1 || s.Warnings[0].Member != blocked.ID() || !strings.Contains(s.Summary, "UDP") {
			t.Errorf("warnings = %v; want one warning about UDP on %s", s.Warnings, blocked.Name())
		}

		blocked.Host.DropUDP(false)
		time.Sleep(20 * time.Second)
		if s := statusAt(t, f.Nodes[0]); len(s.Warnings) > 0 {
			t.Errorf("warnings after unblocking UDP = %v; want none", s.Warnings)
		}
	})
}

// The status warns about members that have no protocol version in common with the local node (P8).
func TestStatusReportsIncompatibleProtocol(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: func(i int, c *node.Config) {
			c.Gossip.ProtoMin = uint32(max(i, 1))
			c.Gossip.ProtoMax = uint32(i + 1)
		}})
		for i, want := range []string{"too new", "All is well", "too old"} {
			if s := statusAt(t, f.Nodes[i]); !strings.Contains(s.Summary, want) {
				t.Errorf("status summary on %s = %q; want it to contain %q", f.Nodes[i].Name(), s.Summary, want)
			}
		}
	})
}

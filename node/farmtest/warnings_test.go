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

func TestALostQuorumComesFirst(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		f.Nodes[0].Stop()
		f.Nodes[1].Stop()
		for _, wait := range []time.Duration{15 * time.Second, 3 * time.Minute} {
			time.Sleep(wait)
			for _, n := range f.Nodes[2:] {
				s := statusAt(t, n)
				if !strings.HasPrefix(s.Summary, "The farm needs attention: no quorum") {
					t.Errorf("summary at %s = %q; want the quorum first", n.Name(), s.Summary)
				}
				for _, w := range s.Warnings {
					if strings.Contains(w.Advice, "node rm") {
						t.Errorf("%s: the advice is %q", w, w.Advice)
					}
				}
			}
		}
	})
}

func TestStatusNamesAHostWhoseUDPPortIsClosed(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		closed := f.Nodes[2]
		closed.Host.DropUDP(true)
		time.Sleep(time.Minute)
		s := statusAt(t, f.Nodes[0])
		if len(s.Warnings) != 1 || s.Warnings[0].Member != closed.ID() || !strings.Contains(s.Summary, "UDP") {
			t.Errorf("warnings = %v; want one about UDP at %s", s.Warnings, closed.Name())
		}

		closed.Host.DropUDP(false)
		time.Sleep(20 * time.Second)
		if s := statusAt(t, f.Nodes[0]); len(s.Warnings) > 0 {
			t.Errorf("warnings = %v; want none", s.Warnings)
		}
	})
}

// P8.
func TestStatusNamesAMemberWithAnotherProtocol(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Change: func(i int, c *node.Config) {
			c.Gossip.ProtoMin, c.Gossip.ProtoMax = uint32(max(i, 1)), uint32(i+1)
		}})
		for i, want := range []string{"too new", "All is well", "too old"} {
			if s := statusAt(t, f.Nodes[i]); !strings.Contains(s.Summary, want) {
				t.Errorf("summary at %s = %q; want %q", f.Nodes[i].Name(), s.Summary, want)
			}
		}
	})
}

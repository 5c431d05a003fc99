package health_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func withRevocations(id string, revoked ...string) testMember {
	return testMember{id: id, node: adminapi.NodeStatus{Trust: adminapi.NodeTrust{CA: "ab", Revoked: revoked}}}
}

func TestTrustStatusComesFromLocalNode(t *testing.T) {
	s := assess(withRevocations("a", "r"), withRevocations("b", "r", "s"))
	if s.Trust == nil || s.Trust.CA != "ab" || !slices.Equal(s.Trust.Revoked, []string{"r"}) || len(s.Warnings) > 0 {
		t.Errorf("trust state = %+v, warnings = %v; want the local node's trust state and no warnings",
			s.Trust, s.Warnings)
	}

	if s := assess(testMember{id: "a"}); s.Trust != nil {
		t.Errorf("trust status on a node without a token = %+v; want nil", s.Trust)
	}
}

func TestUndeliveredRevocationOnlyCausesWarning(t *testing.T) {
	s := assess(withRevocations("a", "r"), withRevocations("b"))
	if s.Degraded || len(s.Warnings) != 1 {
		t.Fatalf("degraded = %v, warnings = %v; want one warning that does not mark the farm as degraded",
			s.Degraded, s.Warnings)
	}
	if w := s.Warnings[0]; w.Member != "b" || !strings.HasPrefix(w.Text, "the node has received only 0 of 1") {
		t.Errorf("warning = %+v; want it to report that node b has received 0 of 1 revocations", w)
	}
}

package health_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func knowing(id string, revoked ...string) testMember {
	return testMember{id: id, node: adminapi.NodeStatus{Trust: adminapi.NodeTrust{CA: "ab", Revoked: revoked}}}
}

func TestFarmStatusHasTheTrustOfTheNodeThatWasAsked(t *testing.T) {
	s := assess(knowing("a", "r"), knowing("b", "r", "s"))
	if s.Trust == nil || s.Trust.CA != "ab" || !slices.Equal(s.Trust.Revoked, []string{"r"}) || len(s.Warnings) > 0 {
		t.Errorf("trust %+v, warnings %v; want the state of a, and no warning", s.Trust, s.Warnings)
	}
	if s := assess(testMember{id: "a"}); s.Trust != nil {
		t.Errorf("trust of a node without a token = %+v; want nil", s.Trust)
	}
}

func TestAMissingRevocationDoesNotDegradeTheFarm(t *testing.T) {
	s := assess(knowing("a", "r"), knowing("b"))
	if s.Degraded || len(s.Warnings) != 1 {
		t.Fatalf("degraded %v, warnings %v; want false and one", s.Degraded, s.Warnings)
	}
	if w := s.Warnings[0]; w.Member != "b" || !strings.HasPrefix(w.Text, "the node has received only 0 of 1") {
		t.Errorf("warning = %+v; want that b knows only 0 of 1 revocations", w)
	}
}

package node

import (
	"fmt"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestProbeSelectsAllServersAndSampleOfAgents(t *testing.T) {
	var members []member.Member
	for i := range 1000 {
		members = append(members, member.Member{ID: fmt.Sprint(i), Server: i%200 == 0})
	}

	roles := map[string]int{}
	for _, m := range sampleMembers(members) {
		roles[m.Role()]++
	}
	if roles["server"] != 5 || roles["agent"] != maxProbedAgents {
		t.Errorf("sampleMembers() returned role counts %v; want 5 servers and %d agents", roles, maxProbedAgents)
	}
}

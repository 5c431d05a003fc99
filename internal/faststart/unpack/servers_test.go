package unpack

import (
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestUnpackUsesImpairedServerOnlyAsLastResort(t *testing.T) {
	members := []member.Member{
		{ID: "slow", Server: true, State: member.Active, Impaired: true},
		{ID: "healthy", Server: true, State: member.Active},
	}

	for want, lost := range map[string][]string{"healthy": nil, "slow": {"healthy"}} {
		u := &Unpacker{deps: Deps{
			Members: func(keep func(*member.Member) bool) []member.Member {
				return slices.DeleteFunc(slices.Clone(members), func(m member.Member) bool { return !keep(&m) })
			},
			Lost: func() []string { return lost },
		}}
		if got := u.serversFor(oci.Digest{}); len(got) != 1 || got[0].ID != want {
			t.Errorf("with servers %v unreachable, the servers chosen for unpacking = %v; want only %s",
				lost, got, want)
		}
	}
}

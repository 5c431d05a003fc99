package health

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func TestCheckClocksIdentifiesSkewedMember(t *testing.T) {
	for _, tc := range []struct {
		name    string
		offsets []time.Duration // clock offsets of members a, b and c, relative to member a
		want    string          // member ID and prefix of the warning text, or "" for no warning
	}{
		{"small differences", []time.Duration{0, time.Minute, -4 * time.Minute}, ""},
		{"peer clock ahead", []time.Duration{0, 2 * time.Hour, 0}, "b the clock is 2h0m0s ahead of"},
		{"peer clock behind", []time.Duration{0, 0, -6 * time.Minute}, "c the clock is 6m0s behind"},
		{"local clock behind", []time.Duration{0, time.Hour, time.Hour}, "a the clock is 1h0m0s behind"},
		{"two members", []time.Duration{0, -time.Hour}, "b the clock is 1h0m0s behind"},
		{"one member", []time.Duration{0}, ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := assessment{FarmStatus: &adminapi.FarmStatus{}}
			for i, offset := range tc.offsets {
				id := string(rune('a' + i))
				s.Members = append(s.Members, adminapi.MemberStatus{
					ID:   id,
					Node: &adminapi.NodeStatus{ID: id, ClockOffset: offset.Seconds()},
				})
			}

			s.checkClocks()

			switch {
			case tc.want == "" && len(s.Warnings) > 0:
				t.Errorf("warnings = %+v; want none", s.Warnings)
			case tc.want != "" &&
				(len(s.Warnings) != 1 || !strings.HasPrefix(s.Warnings[0].Member+" "+s.Warnings[0].Text, tc.want)):
				t.Errorf("warnings = %+v; want one that starts with %q", s.Warnings, tc.want)
			}
		})
	}
}

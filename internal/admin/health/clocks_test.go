package health

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestTheMemberWithAWrongClockIsNamed(t *testing.T) {
	for _, tc := range []struct {
		name    string
		offsets []time.Duration // of the members a, b, c…; a has collected the status
		want    string          // member and beginning of the text; "" for no warning
	}{
		{"small differences", []time.Duration{0, time.Minute, -4 * time.Minute}, ""},
		{"a clock is ahead", []time.Duration{0, 2 * time.Hour, 0}, "b the clock is 2h0m0s ahead of"},
		{"a clock is behind", []time.Duration{0, 0, -6 * time.Minute}, "c the clock is 6m0s behind"},
		{"the clock of the asking host", []time.Duration{0, time.Hour, time.Hour}, "a the clock is 1h0m0s behind"},
		{"two members", []time.Duration{0, -time.Hour}, "b the clock is 1h0m0s behind"},
		{"one member", []time.Duration{0}, ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			s := assessment{FarmStatus: &adminapi.FarmStatus{}}
			for i, offset := range tc.offsets {
				id := string(rune('a' + i))
				s.Members = append(s.Members, adminapi.MemberStatus{
					Member: member.Member{ID: id},
					Node:   &adminapi.NodeStatus{ID: id, ClockOffset: offset.Seconds()},
				})
			}
			s.checkClocks()
			switch {
			case tc.want == "" && len(s.Warnings) > 0:
				t.Errorf("warnings = %+v; want none", s.Warnings)
			case tc.want != "" &&
				(len(s.Warnings) != 1 || !strings.HasPrefix(s.Warnings[0].Member+" "+s.Warnings[0].Text, tc.want)):
				t.Errorf("warnings = %+v; want one: %s…", s.Warnings, tc.want)
			}
		})
	}
}

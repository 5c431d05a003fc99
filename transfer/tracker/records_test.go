package tracker

import (
	"testing"

	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestNextServersReturnsUpToFourSuccessors(t *testing.T) {
	for others, want := range map[string]string{"": "", "ab": "ab", "gafbdc": "fgab"} {
		var servers []member.Member
		for _, id := range others {
			servers = append(servers, member.Member{ID: string(id)})
		}

		var got []byte
		for _, m := range nextServers(servers, "e") {
			got = append(got, m.ID...)
		}
		if string(got) != want {
			t.Errorf("nextServers(%s, e) = %s; want %s", others, got, want)
		}
	}
}

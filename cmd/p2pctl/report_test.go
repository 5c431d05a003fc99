package main

import (
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// When the last of three expected servers joins, p2pctl waits for the catalog voters before it reports the farm's
// health.
func TestJoinWaitsForCatalogVoters(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2})
		for _, n := range f.Nodes {
			n.Config.Catalog.Expect = 3
			n.Restart()
		}
		time.Sleep(time.Minute)

		var out strings.Builder
		a := &app{client: f.Add(nil).Admin(), stdout: &out, stderr: &out}
		a.withHostNames = a.hostNameReplacer(t.Context())
		testfarm.NoError(t, retryFor(t.Context(), joinTimeout, a.checkJoined))

		const want = "3 members. All is well.\n"
		if err := a.reportJoin(t.Context(), ""); err != nil || out.String() != want {
			t.Errorf("reportJoin() = %v and printed %q; want %q", err, &out, want)
		}
	})
}

// The LAST SEEN column shows a lower bound, such as "over 3m20s ago", because it takes time to detect a failed member.
func TestStatusShowsLastSeenAsLowerBound(t *testing.T) {
	s := adminapi.FarmStatus{CollectedAt: time.Now()}
	for detected, want := range map[time.Duration]string{0: "", 200 * time.Second: "over 3m20s ago"} {
		members := []adminapi.MemberStatus{{LastSeen: s.CollectedAt.Add(-detected)}}
		const lastSeenColumn = 4
		got := statusView{}.memberTable(s, members, false).rows[1][lastSeenColumn]
		if strings.Trim(got, "-") != want {
			t.Errorf("LAST SEEN column for a failure detected %v ago = %q; want %q", detected, got, want)
		}
	}
}

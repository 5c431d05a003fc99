package farmtest

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestUsersAndRightsCountOnAllNodes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		push := func(want int, user, password, path string) {
			t.Helper()
			for i, n := range f.Nodes {
				if got := testfarm.PushAs(t, n, user, password, path); got != want {
					t.Errorf("push of %q to %s at node %d = %d; want %d", user, path, i, got, want)
				}
			}
		}
		push(http.StatusCreated, "", "", "team/app")
		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		testfarm.SetUser(t, f, f.Nodes[1], "bob", "b")
		f.Eventually("the users on all nodes", func() bool {
			for _, n := range f.Nodes {
				if testfarm.PushAs(t, n, "bob", "b", "team/app") != http.StatusCreated {
					return false
				}
			}
			return true
		})
		push(http.StatusUnauthorized, "", "", "team/app")
		push(http.StatusCreated, "alice", "a", "team/app")
		admin := f.Nodes[2].Admin()
		testfarm.WithQuorum(t, f, func(ctx context.Context) (adminapi.Permissions, error) {
			return admin.SetPermissions(ctx,
				[]byte("rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]"))
		})
		f.Eventually("the rights on all nodes", func() bool {
			for _, n := range f.Nodes {
				if testfarm.PushAs(t, n, "bob", "b", "team/app") != http.StatusForbidden {
					return false
				}
			}
			return true
		})
		push(http.StatusCreated, "alice", "a", "team/app")
		push(http.StatusCreated, "bob", "b", "bob/app")
		f.Eventually("the records of logins", func() bool {
			push(http.StatusCreated, "alice", "a", "alice/app")
			push(http.StatusCreated, "bob", "b", "bob/app")
			for _, n := range f.Nodes {
				if through, err := admin.UsersThrough(t.Context(), n.ID(), 0); err != nil ||
					!slices.Equal(through.Users, []string{"alice", "bob"}) {
					return false
				}
			}
			return true
		})
		if list, err := admin.RemoveUser(t.Context(), "bob"); err != nil ||
			len(list.Users) != 1 || list.Users[0] != "alice" {
			t.Errorf("RemoveUser = %v, %v; want alice to remain", list.Users, err)
		}
		f.Eventually("the removal on all nodes", func() bool {
			for _, n := range f.Nodes {
				if testfarm.PushAs(t, n, "bob", "b", "bob/app") != http.StatusUnauthorized {
					return false
				}
			}
			return true
		})
	})
}

func TestRightsForAnEarlierPrefixRaiseAnAlarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team/*, who: anonymous, allow: read}]")
		const prefix = "registry.pullonce.svc"
		n.Config.Hosted.Prefix, n.Config.Registry.Names.HostedPrefix = prefix, prefix
		n.Restart()
		time.Sleep(30 * time.Second)
		if s, _ := testfarm.StatusAt(t, n, ""); !s.Degraded ||
			!strings.Contains(s.Summary, "start each match pattern with "+prefix) {
			t.Errorf("the status is %q; want an alarm about the rights", s.Summary)
		}
	})
}

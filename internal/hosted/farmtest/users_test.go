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

func TestUsersAndPermissionsApplyToAllNodes(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		push := func(want int, user, password, path string) {
			t.Helper()
			for i, n := range f.Nodes {
				if got := testfarm.PushAs(t, n, user, password, path); got != want {
					t.Errorf("push as %q to %s on node %d = %d; want %d", user, path, i, got, want)
				}
			}
		}
		push(http.StatusCreated, "", "", "team/app")

		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		testfarm.SetUser(t, f, f.Nodes[1], "bob", "b")
		f.Eventually("all nodes to accept the new user", func() bool {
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
			return admin.SetPermissions(ctx, []byte(`rules:
- {match: "*", who: alice, allow: [read, write]}
- {match: farm.internal/bob/*, who: bob, allow: [read, write]}`))
		})
		f.Eventually("all nodes to enforce the new permissions", func() bool {
			for _, n := range f.Nodes {
				if testfarm.PushAs(t, n, "bob", "b", "team/app") != http.StatusForbidden {
					return false
				}
			}
			return true
		})
		push(http.StatusCreated, "alice", "a", "team/app")
		push(http.StatusCreated, "bob", "b", "bob/app")

		f.Eventually("all nodes to record which users authenticated", func() bool {
			push(http.StatusCreated, "alice", "a", "alice/app")
			push(http.StatusCreated, "bob", "b", "bob/app")
			for _, n := range f.Nodes {
				through, err := admin.UsersThrough(t.Context(), n.ID(), 0)
				if err != nil || !slices.Equal(through.Users, []string{"alice", "bob"}) {
					return false
				}
			}
			return true
		})

		list, err := admin.RemoveUser(t.Context(), "bob")
		if err != nil || len(list.Users) != 1 || list.Users[0] != "alice" {
			t.Errorf("RemoveUser(bob) = %v, %v; want [alice], nil", list.Users, err)
		}
		f.Eventually("all nodes to reject the removed user", func() bool {
			for _, n := range f.Nodes {
				if testfarm.PushAs(t, n, "bob", "b", "bob/app") != http.StatusUnauthorized {
					return false
				}
			}
			return true
		})
	})
}

func TestPermissionsWithOutdatedHostedPrefixRaiseAlarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team/*, who: anonymous, allow: read}]")

		const prefix = "registry.pullonce.svc"
		n.Config.Hosted.Prefix = prefix
		n.Config.Registry.Names.HostedPrefix = prefix
		n.Restart()
		time.Sleep(30 * time.Second)

		s, _ := testfarm.StatusAt(t, n, "")
		if !s.Degraded || !strings.Contains(s.Summary, "start each match pattern with "+prefix) {
			t.Errorf("status summary = %q; want an alarm about outdated match patterns", s.Summary)
		}
	})
}

// The first user makes hosted images private on every node, and a misspelled pattern does not open them (P12).
func TestFirstUserMakesImagesPrivate(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		app := testfarm.HostedAt(t, f.Nodes[0], "team/app")
		app.PushSmallImage(17004, "1")
		want := func(status int) {
			t.Helper()
			time.Sleep(3 * time.Minute) // agents cache grants for two minutes
			for _, n := range f.Nodes {
				app.At(n).Want(status, http.MethodGet, "/manifests/1", nil, testfarm.AcceptAll...)
			}
		}

		testfarm.SetUser(t, f, f.Nodes[0], "alice", "a")
		want(http.StatusUnauthorized)
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team, who: alice, allow: read}]")
		want(http.StatusUnauthorized)
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team/*, who: anonymous, allow: read}]")
		want(http.StatusOK)
	})
}

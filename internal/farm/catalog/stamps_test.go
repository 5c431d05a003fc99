package catalog

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
)

// namedUsers accepts every Bearer login. Its token is the name of the user.
type namedUsers struct{ withoutUsers }

func (namedUsers) Grant(_ context.Context, _ string, login access.Credential) (access.Grant, error) {
	return access.Grant{User: string(login[len("Bearer "):])}, nil
}

// setAndSpread changes a setting, and waits until each node has polled the leader.
func setAndSpread(t *testing.T, f *fakeNode, key, value string) {
	t.Helper()
	if err := f.set(key, value); err != nil {
		t.Fatal(err)
	}
	time.Sleep(6 * time.Second)
}

// No node asks about a login after the changes, so overloaded checks of passwords cannot hide them.
func TestEveryNodeHearsWhichGrantsAreOutdated(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		n.users = namedUsers{}
		all := n.runningFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		setAndSpread(t, leader, access.RightsKey, "rules: []")
		var grants []access.Grant
		for i, user := range []string{"anna", "bert", "carl"} {
			setAndSpread(t, leader, access.UserKeys+user, "hash")
			g, _, err := all[len(all)-1-i].catalog.Grant(t.Context(), access.Credential("Bearer "+user))
			if err != nil {
				t.Fatal(err)
			}
			grants = append(grants, g)
		}
		for outdated, change := range [][2]string{
			{access.UserKeys + "dora", "hash"},
			{access.UserKeys + "anna", "another hash"},
			{access.UserKeys + "bert", ""},
			{access.RightsKey, "rules: [{}]"},
		} {
			setAndSpread(t, leader, change[0], change[1])
			for _, f := range all {
				for i, g := range grants {
					if got, want := f.catalog.IsOutdated(&g), i < outdated; got != want {
						t.Errorf("IsOutdated(%s) on %s after a change of %s = %v; want %v", g.User, f.id, change[0], got, want)
					}
				}
			}
		}
	})
}

func TestAVoterThatHasHeardOfAMissedPasswordAnswersOnlyForOtherUsers(t *testing.T) {
	seeds(t, 2, func(t *testing.T, n *fakeNetwork) {
		n.users = namedUsers{}
		all := n.runningFarm()
		leader := n.nodes[n.leaderStatus().Leader]
		voters := leader.voterNodes()
		stale := n.nodes[voters[slices.IndexFunc(voters, func(id string) bool { return id != leader.id })]]
		others := slices.DeleteFunc(slices.Clone(all), func(f *fakeNode) bool { return slices.Contains(voters, f.id) })
		n.distrust(others[0].id, others[1].id) // so that neither replaces the voter
		setAndSpread(t, leader, access.UserKeys+"anna", "hash")
		setAndSpread(t, leader, access.UserKeys+"bert", "hash")
		stale.crash()
		setAndSpread(t, leader, access.UserKeys+"anna", "another hash")
		for _, id := range voters {
			if id != stale.id {
				n.nodes[id].crash()
			}
		}
		stale.start()
		time.Sleep(10 * time.Second)
		if _, _, err := stale.catalog.Grant(t.Context(), "Bearer anna"); err != nil {
			t.Errorf("Grant while only ordinary members know the change = %v; want an answer", err)
		}
		n.distrust(others[0].id)
		time.Sleep(10 * time.Second)
		for login, want := range map[access.Credential]error{"Bearer anna": ErrNoQuorum, "Bearer bert": nil} {
			if _, _, err := stale.catalog.Grant(t.Context(), login); !errors.Is(err, want) {
				t.Errorf("Grant(%s) after the voter has met a trusted node = %v; want %v", string(login), err, want)
			}
		}
	})
}

package farmtest

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestAccountLifecycle(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
		admin, agent := f.Nodes[1].Admin(), f.Nodes[3]
		settle := func(_ any, err error) {
			t.Helper()
			testfarm.NoError(t, err)
			time.Sleep(2*time.Minute + time.Second) // outlast the agent's cache
		}
		setPassword := func(password string, opts adminapi.UserOptions) {
			t.Helper()
			hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
			testfarm.NoError(t, err)
			settle(admin.SetUsersWith(t.Context(), append([]byte("ci:"), hash...), opts))
		}
		push := func(password string, want int) {
			t.Helper()
			if got := testfarm.PushAs(t, agent, "ci", password, "team/app"); got != want {
				t.Errorf("push with the password %q = %d; want %d", password, got, want)
			}
		}
		wantNotice := func(want bool) {
			t.Helper()
			s, err := agent.Admin().Status(t.Context(), 0)
			got := slices.ContainsFunc(s.Warnings,
				func(w adminapi.Warning) bool { return w.Kind == adminapi.WarnExpiry })
			if err != nil || got != want || s.Degraded {
				t.Errorf("Status() = %v, %v; want a healthy farm, and a notice about expiry: %v", s.Warnings, err, want)
			}
		}

		setPassword("old", adminapi.UserOptions{Expires: time.Hour})
		settle(admin.SetPermissions(t.Context(), []byte(`rules: [{match: "*", who: ci, allow: [read, write]}]`)))
		wantNotice(false)
		push("old", http.StatusCreated)

		setPassword("new", adminapi.UserOptions{KeepOld: time.Hour})
		wantNotice(true)
		push("old", http.StatusCreated)
		push("new", http.StatusCreated)
		list, err := admin.Users(t.Context(), 0)
		testfarm.NoError(t, err)
		ci := list.Accounts[0]
		isListed := len(ci.OldPasswordUses) > 0 && slices.ContainsFunc(ci.OldPasswordUses,
			func(use adminapi.PasswordUse) bool { return use.Host == agent.Name() })
		if ci.Expires.IsZero() || ci.LastUsed == "" || !isListed {
			t.Errorf("account = %+v; want its expiry, its last use, and a use of the old password on the agent", ci)
		}

		setPassword("newest", adminapi.UserOptions{})
		push("old", http.StatusUnauthorized)
		push("new", http.StatusUnauthorized)

		settle(admin.SetUserExpiry(t.Context(), "ci", time.Second))
		push("newest", http.StatusUnauthorized)
		settle(admin.SetUserExpiry(t.Context(), "ci", 0))
		push("newest", http.StatusCreated)
		wantNotice(false)

		settle(admin.RemoveUser(t.Context(), "ci"))
		setPassword("other", adminapi.UserOptions{})
		push("other", http.StatusForbidden)

		log, err := admin.Events(t.Context(), adminapi.EventQuery{})
		testfarm.NoError(t, err)
		var got []string
		for _, e := range slices.Backward(log.Events) {
			if e.Target == "ci" {
				got = append(got, strings.TrimPrefix(string(e.Action), "user-"))
			}
		}
		if want := "add passwd passwd expire expire remove add"; strings.Join(got, " ") != want {
			t.Errorf("events about the account = %q; want %s", got, want)
		}
	})
}

func TestNewAccountInheritsNoLastUse(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		lastUse := func() string {
			t.Helper()
			list, err := n.Admin().Users(t.Context(), 0)
			testfarm.NoError(t, err)
			return list.Accounts[0].LastUsed
		}

		for _, password := range []string{"first", "second"} {
			testfarm.SetUser(t, f, n, "ci", password)
			if got := lastUse(); got != "" {
				t.Errorf("last use of the new %s account = %q; want none", password, got)
			}
			testfarm.PushAs(t, n, "ci", password, "team/app")
			if got, want := lastUse(), time.Now().UTC().Format(time.DateOnly); got != want {
				t.Errorf("last use of the %s account after a push = %q; want %s", password, got, want)
			}
			_, err := n.Admin().RemoveUser(t.Context(), "ci")
			testfarm.NoError(t, err)
		}
	})
}

// Each server checks passwords against its own catalog replica, and a script logs in right after it adds the user.
func TestNewUserCanLogInImmediately(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		f.Settle()
		testfarm.SetUser(t, f, f.Nodes[0], "first", "secret")

		for _, n := range f.Nodes {
			time.Sleep(time.Minute)
			user := "user-" + n.Name()
			testfarm.SetUser(t, f, n, user, "secret")
			time.Sleep(20 * time.Millisecond) // the client starts

			if got := testfarm.PushAs(t, n, user, "secret", "team/app"); got != http.StatusCreated {
				t.Errorf("push at %s right after adding the user = %d; want 201", n.Name(), got)
			}
		}
	})
}

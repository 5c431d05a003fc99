package access_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/oci"
)

func hashOf(t *testing.T, password string) string {
	t.Helper()
	_, hash, _ := strings.Cut(strings.TrimSpace(htpasswd(t, "user", password)), ":")
	return hash
}

func (f *farm) setAlice(t *testing.T, account access.Account) {
	t.Helper()
	value, err := account.Encode()
	if err != nil {
		t.Fatal(err)
	}
	f.set(access.UserKeys+"alice", string(value))
}

// An expired account or password grants nothing, even on an agent that has cached it and cannot reach a server (P12).
func TestExpiryEndsCachedGrants(t *testing.T) {
	for name, c := range map[string]struct {
		expires, keepOld time.Duration
		password         string
		isIsolated       bool
		want             error
	}{
		"account":                     {time.Hour, 0, "new", false, oci.ErrUnauthorized},
		"account on isolated agent":   {time.Hour, 0, "new", true, context.DeadlineExceeded},
		"old password":                {0, time.Hour, "old", false, oci.ErrUnauthorized},
		"old password when isolated":  {9 * time.Hour, time.Hour, "old", true, context.DeadlineExceeded},
		"account before old password": {time.Hour, 9 * time.Hour, "old", false, oci.ErrUnauthorized},
		"new password outlives old":   {0, time.Hour, "new", true, nil},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, access.DefaultPermissions)
				account := access.Account{Hash: hashOf(t, "old")}.WithPassword(hashOf(t, "new"), c.keepOld, time.Now())
				if c.expires > 0 {
					account.Expires = time.Now().Add(c.expires)
				}
				f.setAlice(t, account)
				p, voter := f.remote()
				check := func(want error) {
					t.Helper()
					err := p.Allow(t.Context(), request(caller("alice", c.password), "app", auth.Read))
					if !errors.Is(err, want) {
						t.Errorf("Allow() after %v = %v; want %v", f.age(), err, want)
					}
				}

				check(nil)
				if c.isIsolated {
					voter.failWith(context.DeadlineExceeded)
				}
				time.Sleep(time.Hour - time.Second)
				check(nil)
				time.Sleep(2 * time.Second)
				check(c.want)
			})
		})
	}
}

// A release that knows only hashes must lock an account with an expiry, and still accept any other account (P8).
func TestAccountWithExpiryIsNoHash(t *testing.T) {
	for _, expires := range []time.Time{{}, time.Unix(1, 0).UTC()} {
		account := access.Account{Hash: hashOf(t, "a"), Expires: expires}
		value, err := account.Encode()
		parsed, parseErr := access.ParseAccount(value)
		if err := errors.Join(err, parseErr); err != nil || parsed != account {
			t.Errorf("ParseAccount(%s) = %+v, %v; want %+v", value, parsed, err, account)
		}
		if isHash := bcrypt.CompareHashAndPassword(value, []byte("a")) == nil; isHash != expires.IsZero() {
			t.Errorf("%s matches the password: %v; want %v", value, isHash, expires.IsZero())
		}
	}
}

func TestUsageIgnoresEarlierOldPasswords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, access.DefaultPermissions)
		a := f.authority()
		account := access.Account{Hash: hashOf(t, "1")}
		changeAndUse := func(next, node, used string) {
			t.Helper()
			time.Sleep(time.Second)
			account = account.WithPassword(hashOf(t, next), time.Hour, time.Now())
			f.setAlice(t, account)
			if g, err := a.Grant(t.Context(), node, basic("alice", used)); err != nil || g.User != "alice" {
				t.Fatalf("Grant(password %s) = %+v, %v; want user alice", used, g, err)
			}

			all, err := a.Usage(t.Context())
			if err != nil || len(all[0].OldUses) != 1 || !all[0].OldUses[node].Equal(time.Now()) {
				t.Errorf("Usage() = %+v, %v; want one use of the old password, just now through %s", all, err, node)
			}
		}

		changeAndUse("2", "n1", "1")
		changeAndUse("3", "n2", "2")
		changeAndUse("4", "n2", "3")

		if users, err := a.UsersThrough(t.Context(), "n2"); err != nil || len(users) != 1 {
			t.Errorf("UsersThrough(n2) = %q, %v; want only alice", users, err)
		}
	})
}

func TestParseHtpasswdRejectsDamagedHash(t *testing.T) {
	hash := hashOf(t, "a")
	for _, damaged := range []string{hash[:59], hash[:30], hash + "x", hash[:59] + "!"} {
		_, err := access.ParseHtpasswd([]byte("alice:" + damaged))
		if err == nil || !strings.Contains(err.Error(), "truncated or damaged") {
			t.Errorf("ParseHtpasswd(hash of %d characters) = %v; want an error about damage", len(damaged), err)
		}
	}
}

func TestWithoutUser(t *testing.T) {
	for name, c := range map[string]struct{ rules, want string }{
		"only user":  {`- {match: "*", who: bob, allow: read}`, ""},
		"list":       {`- {match: "*", who: [alice, "bob", bobby], allow: read}`, "alice bobby"},
		"block list": {"- match: '*'\n  who:\n  - bob\n  allow: read", ""},
		"commented":  {"- match: '*'\n  who: # admins\n  - bob\n  allow: read", ""},
		"list alias": {"- {match: '*', who: &a [al, bob], allow: read}\n- {match: '*', who: *a, allow: write}", "al"},
		"name alias": {"- {match: '*', who: &a bob, allow: read}\n- {match: '*', who: [al, *a], allow: write}", "al"},
	} {
		t.Run(name, func(t *testing.T) {
			edited, err := access.WithoutUser([]byte("# reviewed\nrules:\n"+c.rules+"\n"), "bob")
			names, _ := access.NamedUsers(edited)
			if err != nil || strings.Join(names, " ") != c.want || !strings.Contains(string(edited), "# reviewed") {
				t.Fatalf("WithoutUser() = %q, %v; want the comment, and the users %q", edited, err, c.want)
			}

			p := newFarm(t, string(edited), htpasswd(t, "bob", "b")).voter()
			err = p.Allow(t.Context(), request(caller("bob", "b"), "app", auth.Read))
			if !errors.Is(err, oci.ErrDenied) {
				t.Errorf("Allow(new account) = %v; want %v", err, oci.ErrDenied)
			}
		})
	}
}

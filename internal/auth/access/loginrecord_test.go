package access_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth/access"
)

// The catalog records which users logged in through each node. It updates a record at most once a day.
func TestLoginRecordsExpireAfter30Days(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"), htpasswd(t, "bob", "b"))
		one, other := f.authority(), f.authority() // simulate two servers that share the catalog
		login := func(a *access.Authority, node, user, password string) {
			t.Helper()
			if _, err := a.Grant(t.Context(), node, basic(user, password)); err != nil {
				t.Fatal(err)
			}
		}
		wantUsers := func(node string, want ...string) {
			t.Helper()
			for _, a := range []*access.Authority{one, other} {
				if got, err := a.UsersThrough(t.Context(), node); err != nil || !slices.Equal(got, want) {
					t.Errorf("after %v, users who logged in through node %s = %v (error: %v); want %v",
						f.age(), node, got, err, want)
				}
			}
		}

		login(one, "n1", "bob", "b")
		login(one, "n1", "alice", "a")
		login(one, "n1", "carol", "a")
		login(one, "n2", "bob", "wrong")
		login(one, "n11", "bob", "b")
		wantUsers("n1", "alice", "bob")
		wantUsers("n2")

		written := f.writes()
		for range 10 {
			login(one, "n1", "bob", "b")
			login(other, "n1", "alice", "a")
		}
		if got := f.writes(); got != written {
			t.Errorf("repeated logins on the same day caused %d catalog writes; want 0", got-written)
		}

		time.Sleep(20 * 24 * time.Hour)
		login(other, "n1", "bob", "b")
		time.Sleep(20 * 24 * time.Hour)
		wantUsers("n1", "bob")

		login(one, "n2", "bob", "b")
		if got := f.keys("access/login/"); !slices.Equal(got, []string{"access/login/n1/bob", "access/login/n2/bob"}) {
			t.Errorf("login records after 40 days = %q; want only n1/bob and n2/bob", got)
		}
	})
}

func TestLoginSucceedsWhenRecordingFails(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"))
		a := f.authority()

		f.failWrites(errors.New("no quorum"))
		for range 3 {
			if g, err := a.Grant(t.Context(), "n1", basic("alice", "a")); err != nil || g.User != "alice" {
				t.Errorf("Grant() without a quorum = %+v, %v; want user alice", g, err)
			}
		}

		f.failWrites(nil)
		time.Sleep(time.Minute)
		if _, err := a.Grant(t.Context(), "n1", basic("alice", "a")); err != nil {
			t.Fatal(err)
		}
		if got := f.keys("access/login/"); len(got) != 1 || !strings.HasSuffix(got[0], "n1/alice") {
			t.Errorf("login records after quorum was restored = %q; want only n1/alice", got)
		}
	})
}

func TestLoginRecordsScannedOncePerDay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"))
		a := f.authority()
		login := func() {
			t.Helper()
			for i := range 100 {
				if _, err := a.Grant(t.Context(), fmt.Sprint("n", i), basic("alice", "a")); err != nil {
					t.Fatal(err)
				}
			}
		}

		login()
		if got := f.listed.Load(); got != 1 {
			t.Errorf("100 logins on the same day scanned the records %d times; want 1", got)
		}

		time.Sleep(40 * 24 * time.Hour)
		for i := range 20 { // each login deletes a batch of expired records
			if _, err := a.Grant(t.Context(), fmt.Sprint("new", i), basic("alice", "a")); err != nil {
				t.Fatal(err)
			}
		}
		if got := len(f.keys("access/login/")); got != 20 {
			t.Errorf("got %d records after 40 days and 20 new logins; want 20", got)
		}
	})
}

// A compromised member must not be able to hide a login by cancelling its request.
func TestLoginRecordedDespiteCancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).authority()
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()

		_, _ = a.Grant(t.Context(), "honest", basic("alice", "a"))
		_, _ = a.Grant(cancelled, "thief", basic("alice", "a"))
		if _, err := a.Grant(t.Context(), "thief", basic("alice", "a")); err != nil {
			t.Fatal(err)
		}

		if got, err := a.UsersThrough(t.Context(), "thief"); err != nil || !slices.Equal(got, []string{"alice"}) {
			t.Errorf("users who logged in through the compromised member = %v (error: %v); want [alice]", got, err)
		}
	})
}

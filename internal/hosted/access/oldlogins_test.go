package access_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
)

func TestTheLastAnswerAboutALoginAllowsNoWriteWithoutAVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rights := `rules: [{match: "*", who: alice, allow: [read, write, delete]}]`
		p, voter := newFarm(t, rights, line(t, "alice", "a")).remote()
		check := func(action access.Action, want error) {
			t.Helper()
			if err := p.Allow(t.Context(), request(from("alice", "a"), "app", action)); !errors.Is(err, want) {
				t.Errorf("Allow(%v) = %v; want %v", action, err, want)
			}
		}
		check(access.Write|access.Delete, nil)
		voter.set(context.DeadlineExceeded)
		time.Sleep(3 * time.Minute)
		check(access.Write, context.DeadlineExceeded)
		check(access.Read, nil)
		check(access.Delete, context.DeadlineExceeded)
		voter.set(nil)
		check(access.Write, nil)
	})
}

func TestAnOutdatedAnswerAboutALoginIsNotUsedWithoutAVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, voter := newFarm(t, access.DefaultRights, line(t, "alice", "a"), line(t, "bob", "b")).remote()
		read := func(c access.Caller) error { return p.Allow(t.Context(), request(c, "app", access.Read)) }
		alice, bob := from("alice", "a"), from("bob", "b")
		if err := errors.Join(read(alice), read(bob)); err != nil {
			t.Fatal(err)
		}
		voter.outdated = "bob"
		voter.set(context.DeadlineExceeded)
		time.Sleep(3 * time.Minute)
		if err := read(bob); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("a pull of the user who has changed = %v; want %v", err, context.DeadlineExceeded)
		}
		if err := read(alice); err != nil {
			t.Errorf("a pull of another user = %v; want the last answer", err)
		}
	})
}

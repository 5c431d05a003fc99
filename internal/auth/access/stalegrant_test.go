package access_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
)

func TestStaleGrantAllowsOnlyReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rules := `rules: [{match: "*", who: alice, allow: [read, write, delete]}]`
		p, voter := newFarm(t, rules, htpasswd(t, "alice", "a")).remote()
		check := func(action auth.Action, want error) {
			t.Helper()
			if err := p.Allow(t.Context(), request(caller("alice", "a"), "app", action)); !errors.Is(err, want) {
				t.Errorf("Allow(%v) = %v; want %v", action, err, want)
			}
		}

		check(auth.Write|auth.Delete, nil)

		voter.failWith(context.DeadlineExceeded)
		time.Sleep(3 * time.Minute)
		check(auth.Write, context.DeadlineExceeded)
		check(auth.Read, nil)
		check(auth.Delete, context.DeadlineExceeded)

		voter.failWith(nil)
		check(auth.Write, nil)
	})
}

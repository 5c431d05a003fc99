package access_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
)

func TestTheLastAnswerAboutALoginAllowsNoWriteWithoutAVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		rights := `rules: [{match: "*", who: alice, allow: [read, write, delete]}]`
		p, voter := newFarm(t, rights, line(t, "alice", "a")).remote()
		check := func(action auth.Action, want error) {
			t.Helper()
			if err := p.Allow(t.Context(), request(from("alice", "a"), "app", action)); !errors.Is(err, want) {
				t.Errorf("Allow(%v) = %v; want %v", action, err, want)
			}
		}
		check(auth.Write|auth.Delete, nil)
		voter.set(context.DeadlineExceeded)
		time.Sleep(3 * time.Minute)
		check(auth.Write, context.DeadlineExceeded)
		check(auth.Read, nil)
		check(auth.Delete, context.DeadlineExceeded)
		voter.set(nil)
		check(auth.Write, nil)
	})
}

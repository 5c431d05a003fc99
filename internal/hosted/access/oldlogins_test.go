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

package access_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/oci"
)

// Clients that keep retrying outdated passwords neither delay the current password nor cause a 429.
func TestLoginNotDelayedByRepeatedWrongPassword(t *testing.T) {
	for name, passwords := range map[string]int{"same password": 1, "different passwords": 8} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p, _ := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "new")).remote()

				ctx, cancel := context.WithCancel(t.Context())
				var clients sync.WaitGroup
				defer clients.Wait()
				defer cancel()
				for i := range 8 {
					clients.Go(func() {
						for ctx.Err() == nil {
							if p.Login(ctx, caller("alice", fmt.Sprint("old", i%passwords))) == nil {
								t.Error("Login(outdated password) = nil; want an error")
							}
							time.Sleep(100 * time.Millisecond)
						}
					})
				}
				time.Sleep(2 * time.Minute)

				begin := time.Now()
				err := p.Login(t.Context(), caller("alice", "new"))
				if took := time.Since(begin); err != nil || took > 10*time.Millisecond {
					t.Errorf("Login(current password) = %v after %v; want nil within 10ms", err, took)
				}
			})
		})
	}
}

// A client may be given a password before the farm is.
func TestLoginAcceptsRejectedPasswordOnceSet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "old"))
		p, _ := f.remote()

		for _, user := range []string{"alice", "bob"} {
			for range 3 {
				if err := p.Login(t.Context(), caller(user, "new")); !errors.Is(err, oci.ErrUnauthorized) {
					t.Fatalf("Login(%s) before the change = %v; want ErrUnauthorized", user, err)
				}
			}

			hashes, err := access.ParseHtpasswd([]byte(htpasswd(t, user, "new")))
			if err != nil {
				t.Fatal(err)
			}
			f.set(access.UserKeys+user, hashes[user])
			if err := p.Login(t.Context(), caller(user, "new")); err != nil {
				t.Errorf("Login(%s) after the change = %v; want nil", user, err)
			}
		}
	})
}

// Repeating a wrong password between two guesses does not shorten the delay of the next guess.
func TestLoginDelaySurvivesRepeatedWrongPassword(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).voter()

		begin := time.Now()
		for i := range 8 {
			_ = p.Login(t.Context(), caller("alice", fmt.Sprint(i)))
			_ = p.Login(t.Context(), caller("alice", "0"))
		}
		if took, want := time.Since(begin), 15750*time.Millisecond; took != want {
			t.Errorf("8 guesses took %v; want %v", took, want)
		}
	})
}

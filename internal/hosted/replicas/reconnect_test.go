package replicas

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// After a refused connection, gRPC fails all calls until its next dial. That is a second later in these tests.
func TestAPushWaitsForTheConnectionToANodeThatHasJustRestarted(t *testing.T) {
	for name, push := range map[string]func(*Replicator, context.Context, oci.Digest, []byte) error{
		"Replicate": (*Replicator).Replicate, "AddNote": (*Replicator).AddNote,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFarm(t, 0, nil, nil)
				all := f.build("a", "b")
				a, b := all["a"], all["b"]
				d := f.put(data(1, 1000), a, b)
				b.disconnect()
				synctest.Wait()
				if err := push(a.Replicator, t.Context(), d, []byte("note")); !errors.Is(err, ErrTooFew) {
					t.Fatalf("%s while b refuses connections = %v; want ErrTooFew", name, err)
				}

				b.serve(nil)
				a.peers.reachable = func(context.Context, member.Member) bool { // a real probe also waits for the next dial
					time.Sleep(2 * time.Second)
					return true
				}
				if err := push(a.Replicator, t.Context(), d, []byte("note")); err != nil {
					t.Errorf("%s directly after the restart of b = %v; want nil", name, err)
				}
			})
		})
	}
}

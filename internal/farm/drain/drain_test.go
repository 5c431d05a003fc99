package drain_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/drain"
)

// A server is the state that a Drainer reads and changes.
type server struct {
	*drain.Drainer
	outOfRing, noQuorum, busy atomic.Bool
	copied                    chan error // ends the copy of the blobs
}

func newServer(t *testing.T) *server {
	s := &server{copied: make(chan error, 1)}
	s.Drainer = drain.New(drain.Parts{
		Leave:  func(context.Context) error { s.outOfRing.Store(true); return nil },
		Rejoin: func() error { s.outOfRing.Store(false); return nil },
		CanLose: func() error {
			if s.noQuorum.Load() {
				return errors.New("web-2 is missing")
			}
			return nil
		},
		HandOver: func(ctx context.Context) error {
			select {
			case err := <-s.copied:
				return err
			case <-ctx.Done():
				return ctx.Err()
			}
		},
		Idle:  func() bool { return !s.busy.Load() },
		Grace: 20 * time.Second,
	}, slog.New(slog.DiscardHandler))
	t.Cleanup(s.Close)
	return s
}

// after lets virtual time pass, and returns the progress.
func (s *server) after(d time.Duration) drain.Progress {
	time.Sleep(d)
	synctest.Wait()
	return s.Progress()
}

func (s *server) wantFailed(t *testing.T, reason string) {
	t.Helper()
	if p := s.after(time.Minute); !strings.Contains(p.Failed, reason) || p.OutOfService() || s.outOfRing.Load() {
		t.Errorf("Progress = %+v, out of the ring: %t; want a node in service that names %q",
			p, s.outOfRing.Load(), reason)
	}
}

func TestADrainWaitsForTheCopyAndThenAShortTimeForTransfers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.busy.Store(true)
		s.Start(t.Context())
		if p := s.after(time.Hour); !strings.Contains(p.Waiting, "hosted images") || !s.outOfRing.Load() {
			t.Errorf("Progress during the copy = %+v; want it waiting, out of the ring", p)
		}
		s.copied <- nil
		if p := s.after(19 * time.Second); p.Waiting != "transfers end" {
			t.Errorf("Progress during transfers = %+v; want it waiting for them", p)
		}
		if p := s.after(2 * time.Second); !p.Drained {
			t.Errorf("Progress after the grace = %+v; want it drained", p)
		}
	})
}

func TestADrainDoesNotWaitForAMissingServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.noQuorum.Store(true)
		s.Start(t.Context())
		s.wantFailed(t, "web-2 is missing")
	})
}

func TestADrainFailsWhenTheQuorumIsLostDuringTheCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.Start(t.Context())
		s.after(time.Second)
		s.noQuorum.Store(true)
		s.copied <- nil
		s.wantFailed(t, "web-2 is missing")
	})
}

func TestADrainFailsWhenBlobsHaveTooFewReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.copied <- errors.New("3 blobs")
		s.Start(t.Context())
		s.wantFailed(t, "3 blobs")
	})
}

func TestADrainedServerChecksAgainWhenItIsAskedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.copied <- nil
		s.Start(t.Context())
		if p := s.after(time.Second); !p.Drained {
			t.Fatalf("Progress = %+v; want it drained", p)
		}
		s.noQuorum.Store(true)
		s.Start(t.Context())
		s.wantFailed(t, "web-2 is missing")
	})
}

func TestCancelEndsTheCopyAndPutsTheNodeBack(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.Start(t.Context())
		s.after(time.Second)
		if err := s.Cancel(); err != nil {
			t.Fatal(err)
		}
		if p := s.after(time.Minute); p != (drain.Progress{}) || s.outOfRing.Load() {
			t.Errorf("Progress after Cancel = %+v; want a node in service", p)
		}
	})
}

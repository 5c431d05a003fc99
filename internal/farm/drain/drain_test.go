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

// A server is a Drainer together with the fake node state that it reads and changes.
type server struct {
	*drain.Drainer
	outOfRing, noQuorum, busy atomic.Bool
	copied                    chan error // HandOver blocks until it receives its result from this channel.
}

func newServer(t *testing.T) *server {
	s := &server{copied: make(chan error, 1)}
	s.Drainer = drain.New(drain.Deps{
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

// progressAfter advances the fake clock by d and returns the drain's progress.
func (s *server) progressAfter(d time.Duration) drain.Progress {
	time.Sleep(d)
	synctest.Wait()
	return s.Progress()
}

func (s *server) wantFailed(t *testing.T, reason string) {
	t.Helper()
	p := s.progressAfter(time.Minute)
	if !strings.Contains(p.Failed, reason) || p.OutOfService() || s.outOfRing.Load() {
		t.Errorf("drain progress = %+v, node left the ring = %t; want a failure containing %q and the node in service",
			p, s.outOfRing.Load(), reason)
	}
}

// A drain waits as long as necessary for blobs to be copied, then at most the grace period for active transfers.
func TestDrainWaitsForBlobCopiesAndActiveTransfers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.busy.Store(true)

		s.Start(t.Context())
		if p := s.progressAfter(time.Hour); !strings.Contains(p.Waiting, "hosted images") || !s.outOfRing.Load() {
			t.Errorf("progress while copying blobs = %+v; want the node out of the ring, waiting for hosted images", p)
		}

		s.copied <- nil
		if p := s.progressAfter(19 * time.Second); p.Waiting != "transfers end" {
			t.Errorf("Progress during the grace period = %+v; want the drain to be waiting for transfers", p)
		}

		if p := s.progressAfter(2 * time.Second); !p.Drained {
			t.Errorf("Progress after the grace period = %+v; want Drained", p)
		}
	})
}

func TestDrainFailsWithoutQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.noQuorum.Store(true)
		s.Start(t.Context())
		s.wantFailed(t, "web-2 is missing")
	})
}

func TestDrainFailsIfQuorumIsLostWhileCopyingBlobs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.Start(t.Context())
		s.progressAfter(time.Second)

		s.noQuorum.Store(true)
		s.copied <- nil
		s.wantFailed(t, "web-2 is missing")
	})
}

func TestDrainFailsIfBlobsCannotBeCopied(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.copied <- errors.New("3 blobs")
		s.Start(t.Context())
		s.wantFailed(t, "3 blobs")
	})
}

func TestDrainRechecksQuorumWhenRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.copied <- nil
		s.Start(t.Context())
		if p := s.progressAfter(time.Second); !p.Drained {
			t.Fatalf("Progress after the first drain = %+v; want Drained", p)
		}

		s.noQuorum.Store(true)
		s.Start(t.Context())
		s.wantFailed(t, "web-2 is missing")
	})
}

func TestDrainCancelReturnsNodeToService(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newServer(t)
		s.Start(t.Context())
		s.progressAfter(time.Second)

		if err := s.Cancel(); err != nil {
			t.Fatal(err)
		}
		if p := s.progressAfter(time.Minute); p != (drain.Progress{}) || s.outOfRing.Load() {
			t.Errorf("Progress after Cancel = %+v; want the zero value and the node back in the ring", p)
		}
	})
}

package catalog

import (
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// fullDisk is a StableStore whose SetUint64 method fails until the given time.
type fullDisk struct {
	raft.StableStore
	until time.Time
}

func (d fullDisk) SetUint64(key []byte, value uint64) error {
	if time.Now().Before(d.until) {
		return errors.New("no space left on device")
	}
	return d.StableStore.SetUint64(key, value)
}

// Raft panics if it cannot save its term, so the store retries until the write succeeds or the replica is closed.
func TestStableStoreRetriesOnFullDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := fullDisk{raft.NewInmemStore(), time.Now().Add(time.Minute)}
		closed := make(chan struct{})
		s := retryingStable{disk, closed, slog.New(slog.DiscardHandler)}

		start := time.Now()
		if err := s.SetUint64([]byte("term"), 7); err != nil || time.Since(start) != time.Minute {
			t.Errorf("SetUint64() = %v after %v; want nil after 1m", err, time.Since(start))
		}
		if got, err := disk.GetUint64([]byte("term")); err != nil || got != 7 {
			t.Errorf("stored term = %d (error: %v); want 7", got, err)
		}

		s.StableStore = fullDisk{raft.NewInmemStore(), time.Now().Add(time.Hour)}
		start = time.Now()
		time.AfterFunc(time.Second/2, func() { close(closed) })
		if err := s.SetUint64([]byte("term"), 8); err != nil || time.Since(start) != time.Second/2 {
			t.Errorf("SetUint64() = %v after %v; want nil when the replica closes after 500ms", err, time.Since(start))
		}
	})
}

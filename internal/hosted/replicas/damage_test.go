package replicas

import (
	"context"
	"errors"
	"os"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
)

// quarantine damages n's replica of d, and lets the store find the damage.
func (n *node) quarantine(d oci.Digest, size int) {
	n.f.t.Helper()
	n.overwrite(d, size)
	if err := n.store.Verify(n.f.t.Context(), d); !errors.Is(err, oci.ErrNotFound) {
		n.f.t.Fatalf("Verify of a damaged replica = %v; want ErrNotFound", err)
	}
}

func TestHandOverFailsWithQuarantinedLastCopy(t *testing.T) {
	withFarm(t, 1, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		n.push(1, 100)
		d := n.push(1, 100)
		n.quarantine(d, 100)
		f.add("s2").awaitReady()
		f.add("s3").awaitReady()

		n.announce(member.Draining)
		if err := n.HandOver(t.Context()); !errors.Is(err, ErrTooFew) {
			t.Errorf("HandOver with the only copy in quarantine = %v; want ErrTooFew", err)
		}

		f.withLock(func() { f.content = content{f.content.index + 1, f.content.digests[:1]} })
		if err := n.HandOver(t.Context()); err != nil {
			t.Errorf("HandOver after the blob was deleted from the catalog = %v; want nil", err)
		}
	})
}

// Keeping the server cannot bring back a blob that is damaged in the same place everywhere.
func TestHandOverIgnoresUnmendableBlob(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d := n.push(1, 100)
		time.Sleep(time.Minute)
		for _, name := range []string{"s1", "s2", "s3"} {
			f.node(name).overwrite(d, 100)
		}
		for _, name := range []string{"s1", "s2", "s3"} {
			f.node(name).quarantine(d, 100)
		}
		time.Sleep(time.Minute)

		n.announce(member.Draining)
		if err := n.HandOver(t.Context()); err != nil {
			t.Errorf("HandOver with a blob that no server can mend = %v; want nil", err)
		}
	})
}

func TestHandOverIgnoresQuarantinedSpareCopy(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		n.quarantine(n.push(1, 100), 100)

		n.announce(member.Draining)
		if err := n.HandOver(t.Context()); err != nil {
			t.Errorf("HandOver with two replicas elsewhere = %v; want nil", err)
		}
	})
}

// A server that does not respond to a mend may have the missing piece.
func TestMendFailureCountsOnlyIfAllRespond(t *testing.T) {
	withFarm(t, 2, nil, func(t *testing.T, f *farm) {
		n, other := f.node("s1"), f.node("s2")
		d := n.push(1, 100)
		other.hangs.Store(true)
		other.quarantine(d, 100)
		n.quarantine(d, 100)

		time.Sleep(time.Minute)
		if !n.mayRecover(d) {
			t.Error("mayRecover while a server is unresponsive = false; want true")
		}

		other.hangs.Store(false)
		time.Sleep(2 * maxRepairBackoff)
		if n.mayRecover(d) {
			t.Error("mayRecover after a mend that every server responded to = true; want false")
		}
	})
}

// wantIntactCopy fails the test unless one of the servers has an intact replica of d.
func (f *farm) wantIntactCopy(d oci.Digest, ids ...string) {
	f.t.Helper()
	for _, id := range ids {
		if n := f.node(id); n.hasReplica(d) && n.store.Verify(f.t.Context(), d) == nil {
			return
		}
	}
	f.t.Errorf("none of %v has an intact replica; want at least one", ids)
}

func TestHandOverReplacesUnnoticedDamage(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d := n.push(1, 100)
		f.node("s2").overwrite(d, 100)
		f.node("s3").overwrite(d, 100)

		n.announce(member.Draining)
		if err := n.HandOver(t.Context()); err != nil {
			t.Fatalf("HandOver = %v; want nil", err)
		}
		f.wantIntactCopy(d, "s2", "s3")
	})
}

func TestSurplusReplicaKeptIfOthersAreDamaged(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d := n.push(1, 100)
		time.Sleep(time.Second)
		f.node("s2").overwrite(d, 100)
		f.node("s3").overwrite(d, 100)

		if err := n.release(t.Context(), []task{{d, n.roster.servers()[1:]}}); err != nil {
			t.Fatalf("release = %v; want nil", err)
		}
		f.wantIntactCopy(d, "s1", "s2", "s3")
	})
}

func TestSpotCheckSkipsRecentBlobs(t *testing.T) {
	withFarm(t, 1, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d := n.push(1, partBytes)
		wantRead := func(when string, want int) {
			t.Helper()
			before := n.local.spotChecks.Tokens()
			hasCopy := n.HasCopy(t.Context(), d)
			if got := int(before - n.local.spotChecks.Tokens()); !hasCopy || got != want {
				t.Errorf("HasCopy %s = %t, reading %d bytes; want true, reading %d", when, hasCopy, got, want)
			}
		}

		wantRead("after the push", 0)
		time.Sleep(spotCheckInterval + time.Second)
		wantRead("later", partBytes)
		wantRead("again", 0)

		if err := os.Remove(n.overwrite(d, 0)); err != nil {
			t.Fatal(err)
		}
		if n.HasCopy(t.Context(), d) {
			t.Error("HasCopy after the file was deleted = true; want false")
		}
	})
}

func TestSpotCheckChargesOnlyBytesRead(t *testing.T) {
	withFarm(t, 1, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		d := n.push(1, partBytes)
		time.Sleep(spotCheckInterval + time.Second)

		ctx, cancel := context.WithCancel(t.Context())
		cancel()
		n.local.spotCheck(ctx, d)
		if got := spotCheckBurst - n.local.spotChecks.Tokens(); got != 0 {
			t.Errorf("a cancelled spot check was charged %.0f bytes; want 0", got)
		}
	})
}

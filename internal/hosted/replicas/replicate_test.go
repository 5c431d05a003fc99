package replicas

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

// When a push returns, its replicas are on disk and survive a simultaneous restart of all servers (P5).
func TestReplicateStoresDurableReplicas(t *testing.T) {
	for _, servers := range []int{1, 2, 3, 5} {
		withFarm(t, servers, nil, func(t *testing.T, f *farm) {
			for _, size := range []int{0, 100, 2*partBytes + 1} {
				f.node("s1").push(1, size)
			}
			want := min(3, servers)
			f.wantHolders("after the push", want, want+1)

			time.Sleep(settleTime)
			f.wantHolders("after s1 released its surplus replicas", want, want)
			if f.repaired() != 0 {
				t.Errorf("%d replicas were repaired; want none", f.repaired())
			}

			// The first server to restart sees too few replicas and may fetch a blob, so allow extra replicas.
			all := f.live()
			for _, n := range all {
				n.kill()
			}
			for _, n := range all {
				n.restart()
			}
			f.wantHolders("after a restart of all servers", want, servers)
		})
	}
}

// A push fails unless the blob is stored on at least MinCopies servers (P5).
func TestReplicateRequiresMinCopies(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s3").kill()
		f.node("s1").push(1, 100)

		f.node("s2").kill()
		if _, err := f.node("s1").replicate(100); !errors.Is(err, ErrTooFew) {
			t.Errorf("Replicate() with 1 of 3 servers running = %v; want ErrTooFew", err)
		}

		f.withLock(func() { f.listed = nil })
		if _, err := f.node("s1").replicate(100); !errors.Is(err, ErrTooFew) {
			t.Errorf("Replicate() with an empty server list = %v; want ErrTooFew", err)
		}

		f.withLock(func() { f.listed = []string{"s1"} }) // simulate restoring the catalog on the only remaining server
		f.node("s1").push(1, 100)
	})
}

// A push must fail if unresponsive servers prevent it from storing enough replicas (P5).
func TestReplicateFailsWhenTooManyServersHang(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s2").hangs.Store(true)
		f.node("s3").hangs.Store(true)
		if d, err := f.node("s1").replicate(100); !errors.Is(err, ErrTooFew) {
			t.Errorf("Replicate() with 2 unresponsive servers = %v (%d replicas); want ErrTooFew", err, f.holders(d))
		}
	})
}

// If an assigned server is down or full, a push stores the replica on another server instead (P5).
func TestReplicateFallsBackToHealthyServers(t *testing.T) {
	withFarm(t, 4, nil, func(_ *testing.T, f *farm) {
		f.node("s2").kill()
		f.tuneStore = func(c *blobstore.Config) { c.MaxHosted = 1 }
		f.add("full")
		f.node("s1").push(20, 100)
		f.wantHolders("with one server down and one full", 3, 3)
	})
}

// An unresponsive server delays only the first few pushes, and receives the missing replicas once it recovers.
func TestReplicateSkipsUnresponsiveServer(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s3").hangs.Store(true)
		began := time.Now()
		f.node("s1").push(100, 100)
		if took := time.Since(began); took > 15*time.Second {
			t.Errorf("100 pushes with an unresponsive server took %v; want at most 15s", took)
		}

		f.node("s3").hangs.Store(false)
		time.Sleep(settleTime)
		f.wantHolders("after the server recovered", 3, 3)
	})
}

func TestReplicateWaitsForRestartedServer(t *testing.T) {
	withFarm(t, 2, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(1, 100)
		f.node("s2").kill()
		time.Sleep(10*time.Second + time.Millisecond)

		f.node("s2").restart().announce(member.Gone) // gossip has not reported the restart yet
		f.node("s1").push(1, 100)
	})
}

func TestReplicateWithoutLocalCopy(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		d, _ := f.node("s1").replicate(100)
		late := f.add("s4").awaitReady()

		if err := late.Replicate(t.Context(), d, ""); err != nil {
			t.Errorf("Replicate(blob stored on 3 other servers) = %v; want nil", err)
		}
		if _, unknown := randomBlob(100); !errors.Is(late.Replicate(t.Context(), unknown, ""), ErrTooFew) {
			t.Error("Replicate(unknown blob) did not return ErrTooFew")
		}
	})
}

func TestUploadIsForwardedToReplicasBeforeCommit(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		ctx := t.Context()
		data, d := randomBlob(3 * partBytes)
		u, err := n.store.StartUpload(oci.Repository{Upstream: "farm.internal", Path: "app"}, oci.SHA256)
		if err != nil {
			t.Fatal(err)
		}

		n.Forward(ctx, u.ID())
		if _, err := u.Append(ctx, bytes.NewReader(data)); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if sent := f.sent.Load(); sent < int64(2*len(data)) || f.holders(d) != 0 {
			t.Errorf("before Commit: %d bytes sent, %d replicas; want at least %d bytes and 0 replicas",
				sent, f.holders(d), 2*len(data))
		}

		err = errors.Join(u.Commit(ctx, d, blobstore.Origin{Hosted: true}), n.Replicate(ctx, d, u.ID()))
		if err != nil {
			t.Fatal(err)
		}
		if sent := f.sent.Load(); sent > int64(2*len(data)+partBytes/4) || f.holders(d) != 3 {
			t.Errorf("after Commit: %d bytes sent, %d replicas; want at most %d bytes and 3 replicas",
				sent, f.holders(d), 2*len(data)+partBytes/4)
		}
	})
}

func TestUploadOfSmallBlobIsSentOnce(t *testing.T) {
	withFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		ctx := t.Context()
		data, d := randomBlob(1000)
		u, err := n.store.StartUpload(oci.Repository{Upstream: "farm.internal", Path: "app"}, oci.SHA256)
		if err != nil {
			t.Fatal(err)
		}

		before := f.streams.Load()
		n.Forward(ctx, u.ID())
		if _, err := u.Append(ctx, bytes.NewReader(data)); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		err = errors.Join(u.Commit(ctx, d, blobstore.Origin{Hosted: true}), n.Replicate(ctx, d, u.ID()))
		if err != nil {
			t.Fatal(err)
		}

		if streams := f.streams.Load() - before; streams != 2 || f.holders(d) != 3 {
			t.Errorf("the push opened %d streams for %d replicas; want 2 for 3", streams, f.holders(d))
		}
	})
}

// The reply to a forwarded upload confirms the replica, unless it is old or is for another blob.
func TestUploadReceiptConfirmsReplica(t *testing.T) {
	for name, c := range map[string]struct {
		pause       time.Duration
		isOtherBlob bool
		wantCalls   int64
	}{
		"fresh":      {wantCalls: 0},
		"old":        {pause: maxReceiptAge, wantCalls: 2},
		"other blob": {isOtherBlob: true, wantCalls: 2},
	} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, 3, nil, func(t *testing.T, f *farm) {
				n := f.node("s1")
				ctx := t.Context()
				hosted := blobstore.Origin{Hosted: true}
				data, d := randomBlob(1000)
				u, err := n.store.StartUpload(oci.Repository{Upstream: "farm.internal", Path: "app"}, oci.SHA256)
				if err != nil {
					t.Fatal(err)
				}

				n.Forward(ctx, u.ID())
				synctest.Wait()
				_, err = u.AppendLast(ctx, bytes.NewReader(data))
				if err := errors.Join(err, u.Commit(ctx, d, hosted)); err != nil {
					t.Fatal(err)
				}
				synctest.Wait()

				time.Sleep(c.pause)
				if c.isOtherBlob {
					data, d = randomBlob(2000)
					if err := n.store.Put(ctx, d, data, hosted); err != nil {
						t.Fatal(err)
					}
				}

				before := f.calls.Load()
				err = n.Replicate(ctx, d, u.ID())
				if calls := f.calls.Load() - before; err != nil || calls != c.wantCalls || f.holders(d) != 3 {
					t.Errorf("Replicate() = %v after %d calls, with %d replicas; want nil after %d, with 3",
						err, calls, f.holders(d), c.wantCalls)
				}
			})
		})
	}
}

func TestUploadCancellationRemovesForwardedData(t *testing.T) {
	withFarm(t, 2, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		u, err := n.store.StartUpload(oci.Repository{Upstream: "farm.internal", Path: "app"}, oci.SHA256)
		if err != nil {
			t.Fatal(err)
		}

		n.Forward(t.Context(), u.ID())
		_, err = u.Append(t.Context(), bytes.NewReader(make([]byte, partBytes)))
		synctest.Wait()
		if sent := f.sent.Load(); sent < partBytes {
			t.Errorf("before Cancel: %d bytes sent; want at least %d", sent, partBytes)
		}

		if err := errors.Join(err, u.Cancel()); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		got, empty := f.node("s2").store.Usage(), n.store.Usage()
		if got.Uploads != 0 || got.HostedBytes != empty.HostedBytes {
			t.Errorf("Usage() on s2 after Cancel = %+v; want no uploads or hosted data", got)
		}
	})
}

// A corruptSource reports a digest that does not match its data.
type corruptSource struct {
	source
	digest oci.Digest
}

func (s corruptSource) Digest() oci.Digest { return s.digest }

// A server verifies the digest of every replica that it receives (P2).
func TestStoreRejectsCorruptReplica(t *testing.T) {
	withFarm(t, 2, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		_, other := randomBlob(100)
		to, _ := f.member("s2")

		err := n.local.read(n.push(1, 100), false, func(head *replicaspb.Part_Head, from source) error {
			head.Digest = other.String()
			return n.peers.store(t.Context(), to, head, corruptSource{from, other})
		})
		if err == nil || !strings.Contains(err.Error(), "does not match") || f.holders(other) != 0 {
			t.Errorf("sending corrupt data returned %v and created %d replicas; want a digest mismatch and 0 replicas",
				err, f.holders(other))
		}
	})
}

func TestPlacementBalancesServersAndZones(t *testing.T) {
	var servers []*server
	for i, zone := range []string{"a", "a", "b", "b", "c", "c"} {
		servers = append(servers, &server{ID: fmt.Sprint("s", i), Zone: zone})
	}

	load := make(map[string]int)
	for i := range 2000 {
		zones := make(map[string]bool)
		for _, s := range place(keyOf(oci.FromBytes(oci.SHA256, fmt.Append(nil, i))), servers, 3) {
			zones[s.Zone] = true
			load[s.ID]++
		}
		if len(zones) != 3 {
			t.Fatalf("blob %d was placed in zones %v; want all 3 zones", i, zones)
		}
	}

	for _, s := range servers {
		if load[s.ID] < 900 || load[s.ID] > 1100 {
			t.Errorf("%s was assigned %d of 2000 blobs; want 900 to 1100", s.ID, load[s.ID])
		}
	}
}

func TestDiscardKeepsReplicaOfConcurrentPush(t *testing.T) {
	for name, pushers := range map[string][]string{"alone": nil, "same server": {"s1"}, "other server": {"s2"}} {
		t.Run(name, func(t *testing.T) {
			withFarm(t, 3, nil, func(t *testing.T, f *farm) {
				data, d := randomBlob(100)
				commit := func(n *node, upload string) {
					n.Claim(d, upload)
					err := n.store.Put(t.Context(), d, data, blobstore.Origin{Hosted: true})
					if err := errors.Join(err, n.Replicate(t.Context(), d, upload)); err != nil {
						t.Fatal(err)
					}
				}

				n := f.node("s1")
				commit(n, "rejected")
				for _, id := range pushers {
					commit(f.node(id), "accepted")
				}

				err := n.Discard(d, "rejected")
				if got, want := n.hasReplica(d), len(pushers) > 0; err != nil || got != want {
					t.Errorf("Discard = %v, and the replica remains: %t; want nil and %t", err, got, want)
				}
			})
		})
	}
}

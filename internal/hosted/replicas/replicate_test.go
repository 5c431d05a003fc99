package replicas

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

// When a push returns, its replicas are on disk: they survive the restart of all servers at once (P5).
func TestAPushStoresABlobOnItsServers(t *testing.T) {
	for _, servers := range []int{1, 2, 3, 5} {
		inFarm(t, servers, nil, func(t *testing.T, f *farm) {
			for _, size := range []int{0, 100, 2*partBytes + 1} {
				f.node("s1").push(1, size)
			}
			want := min(3, servers)
			f.wantHolders("after the push", want, want+1)
			time.Sleep(settleTime)
			f.wantHolders("after the first server has released its surplus", want, want)
			if f.repaired() != 0 {
				t.Errorf("%d replicas were repaired; want none", f.repaired())
			}
			// A server that starts before the others may fetch a blob, because it finds too few replicas.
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

// P5.
func TestAPushNeedsMinCopies(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s3").kill()
		f.node("s1").push(1, 100)
		f.node("s2").kill()
		if _, err := f.node("s1").replicate(100); !errors.Is(err, ErrTooFew) {
			t.Errorf("Replicate with one of three servers = %v; want ErrTooFew", err)
		}
		f.change(func() { f.listed = nil })
		if _, err := f.node("s1").replicate(100); !errors.Is(err, ErrTooFew) {
			t.Errorf("Replicate on a server that knows no others yet = %v; want ErrTooFew", err)
		}
		f.change(func() { f.listed = []string{"s1"} }) // the catalog is restored on the last server
		f.node("s1").push(1, 100)
	})
}

// A push stops waiting for slow servers only when it has enough replicas (P5).
func TestAPushFailsWhileTooManyServersHang(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s2").hangs.Store(true)
		f.node("s3").hangs.Store(true)
		if d, err := f.node("s1").replicate(100); !errors.Is(err, ErrTooFew) {
			t.Errorf("Replicate = %v, with %d replicas; want ErrTooFew", err, f.holders(d))
		}
	})
}

// P5.
func TestAPushReplacesServersThatFail(t *testing.T) {
	inFarm(t, 4, nil, func(_ *testing.T, f *farm) {
		f.node("s2").kill()
		f.tuneStore = func(c *blobstore.Config) { c.MaxHosted = 1 }
		f.add("full")
		f.node("s1").push(20, 100)
		f.wantHolders("with a dead and a full server", 3, 3)
	})
}

func TestAHangingServerDelaysOnlyTheFirstPushes(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		f.node("s3").hangs.Store(true)
		began := time.Now()
		f.node("s1").push(100, 100)
		if took := time.Since(began); took > 15*time.Second {
			t.Errorf("100 pushes took %v; want that only the first few wait", took)
		}
		f.node("s3").hangs.Store(false)
		time.Sleep(settleTime)
		f.wantHolders("after the server is back", 3, 3)
	})
}

func TestAPushWaitsForAServerThatHasJustRestarted(t *testing.T) {
	inFarm(t, 2, nil, func(_ *testing.T, f *farm) {
		f.node("s1").push(1, 100)
		f.node("s2").kill()
		time.Sleep(10*time.Second + time.Millisecond)
		f.node("s2").restart().announce(member.Gone) // gossip is late
		f.node("s1").push(1, 100)
	})
}

func TestAServerWithoutTheBlobConfirmsItsReplicas(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		d, _ := f.node("s1").replicate(100)
		late := f.add("s4").awaitReady()
		if err := late.Replicate(t.Context(), d, ""); err != nil {
			t.Errorf("Replicate of a blob that three other servers have = %v; want nil", err)
		}
		if _, unknown := randomBlob(100); !errors.Is(late.Replicate(t.Context(), unknown, ""), ErrTooFew) {
			t.Error("Replicate of a blob that nobody has: want ErrTooFew")
		}
	})
}

func TestAnUploadIsForwardedWhileItArrives(t *testing.T) {
	inFarm(t, 3, nil, func(t *testing.T, f *farm) {
		n, ctx := f.node("s1"), t.Context()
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
			t.Errorf("before the commit: %d bytes sent, %d replicas; want the blob twice, and no replica",
				sent, f.holders(d))
		}
		if err := errors.Join(u.Commit(ctx, d, blobstore.Origin{Hosted: true}),
			n.Replicate(ctx, d, u.ID())); err != nil {
			t.Fatal(err)
		}
		if sent := f.sent.Load(); sent > int64(2*len(data)+partBytes/4) || f.holders(d) != 3 {
			t.Errorf("after the commit: %d bytes sent, %d replicas; want nothing sent again, and 3", sent, f.holders(d))
		}
	})
}

func TestACancelledUploadLeavesNothingOnOtherServers(t *testing.T) {
	inFarm(t, 2, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		u, err := n.store.StartUpload(oci.Repository{Upstream: "farm.internal", Path: "app"}, oci.SHA256)
		if err != nil {
			t.Fatal(err)
		}
		n.Forward(t.Context(), u.ID())
		_, err = u.Append(t.Context(), bytes.NewReader(make([]byte, partBytes)))
		synctest.Wait()
		if err := errors.Join(err, u.Cancel()); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if got, empty := f.node("s2").store.Usage(), n.store.Usage(); got.Uploads != 0 ||
			got.HostedBytes != empty.HostedBytes {
			t.Errorf("the other server has %+v; want nothing", got)
		}
	})
}

// A wrongSource has the bytes of one blob and the digest of another one.
type wrongSource struct {
	source
	digest oci.Digest
}

func (s wrongSource) Digest() oci.Digest { return s.digest }

// A server hashes what it receives (P2).
func TestAReplicaWithWrongBytesIsRefused(t *testing.T) {
	inFarm(t, 2, nil, func(t *testing.T, f *farm) {
		n := f.node("s1")
		_, other := randomBlob(100)
		to, _ := f.member("s2")
		err := n.local.read(n.push(1, 100), func(head *replicaspb.Part_Head, from source) error {
			head.Digest = other.String()
			return n.peers.store(t.Context(), to, head, wrongSource{from, other})
		})
		if err == nil || f.holders(other) != 0 {
			t.Errorf("store of wrong bytes = %v, with %d replicas; want an error and none", err, f.holders(other))
		}
	})
}

func TestPlacementIsEvenAndSpreadOverZones(t *testing.T) {
	var servers []*server
	for i, zone := range []string{"a", "a", "b", "b", "c", "c"} {
		servers = append(servers, &server{Member: member.Member{ID: fmt.Sprint("s", i), Zone: zone}})
	}
	load := make(map[string]int)
	for i := range 2000 {
		zones := make(map[string]bool)
		for _, s := range place(keyOf(oci.FromBytes(oci.SHA256, fmt.Append(nil, i))), servers, 3) {
			zones[s.Zone] = true
			load[s.ID]++
		}
		if len(zones) != 3 {
			t.Fatalf("blob %d is in the zones %v; want all three", i, zones)
		}
	}
	for _, s := range servers {
		if load[s.ID] < 900 || load[s.ID] > 1100 {
			t.Errorf("%s has %d of 2000 blobs; want about half", s.ID, load[s.ID])
		}
	}
}

package mirror_test

import (
	"bytes"
	"context"
	"net"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// clientLimit is how long a container engine waits for a mirror.
const clientLimit = 10 * time.Second

// afterSharedPull runs test in a farm of three nodes. The second node has pulled the manifest d of a shared repository through the first.
func afterSharedPull(t *testing.T, test func(f *farm, d oci.Digest)) {
	t.Helper()
	for _, hide := range []bool{false, true} {
		inFarm(t, 3, func(c *hub.Config, up *mirror.Upstream) {
			withSharedRepositories(c, up)
			c.Hide = hide
		}, func(f *farm) {
			d := f.put(privateRepo, "latest", "shared")
			_, err := f.pull(1, "", privateRepo, latest)
			f.check("a pull while the farm may read", err, nil)
			test(f, d)
		})
	}
}

// loseRight leaves alice as the only reader of privateRepo, and returns the digest of a new manifest with the tag "latest".
func (f *farm) loseRight() oci.Reference {
	f.registry.SetReaders(privateRepo.Path, "alice")
	f.registry.RevokeTokens()
	return oci.Reference{Digest: f.put(privateRepo, "latest", "secret")}
}

// The second node has last seen that the farm's credential reads the repository. The owner has the new content from alice's pull.
func TestAnOldAnswerAboutASharedRepositoryOpensNoNewContent(t *testing.T) {
	for _, c := range []struct{ byTag, down bool }{{false, false}, {true, false}, {false, true}, {true, true}} {
		afterSharedPull(t, func(f *farm, _ oci.Digest) {
			secret := f.loseRight()
			if c.byTag {
				secret = latest
			}
			time.Sleep(time.Hour)
			_ = f.allow(0, "", privateRepo, secret) // the owner learns of the change
			time.Sleep(time.Second)
			_, err := f.pull(0, "alice", privateRepo, secret)
			f.check("a pull of alice", err, nil)
			if c.down {
				f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
				f.lost.Store(true)
			}
			f.checkClosed(1, secret)
		})
	}
}

// The owner reads the new manifest with alice's token, for a server that has checked her right elsewhere.
func TestWhatAClientsTokenReadsInASharedRepositoryIsNotShared(t *testing.T) {
	afterSharedPull(t, func(f *farm, _ oci.Digest) {
		secret := f.loseRight()
		f.lost.Store(true)
		f.check("the access check of alice", f.allow(2, "alice", privateRepo, secret), nil)
		f.lost.Store(false)
		token, err := f.clients[2].PullToken(f.t.Context(), privateRepo)
		f.check("PullToken", err, nil)
		q := tracker.Question{Kind: tracker.GetManifest, Repository: privateRepo, Reference: secret, Token: token}
		_, err = f.mirrors[0].Document(f.t.Context(), q)
		f.check("a question with alice's token", err, nil)
		f.checkClosed(0, secret)
		f.checkClosed(1, secret)
	})
}

func TestCachedSharedContentArrivesInTimeWhileTheUpstreamHangs(t *testing.T) {
	for node := range 3 {
		for _, byTag := range []bool{false, true} {
			afterSharedPull(t, func(f *farm, d oci.Digest) {
				ref := oci.Reference{Digest: d}
				if byTag {
					ref = latest
				}
				time.Sleep(time.Hour)
				f.registry.MustFault(hub.Fault{Do: hub.Hang})
				start := time.Now()
				if got, err := f.pull(node, "", privateRepo, ref); err != nil || got.Digest != d || time.Since(start) > clientLimit {
					f.t.Errorf("a pull of %s at node %d = %s, %v after %v; want %s in time", ref, node, got.Digest, err, time.Since(start), d)
				}
			})
		}
	}
}

func TestAMissingTagDoesNotCloseASharedRepository(t *testing.T) {
	afterSharedPull(t, func(f *farm, _ oci.Digest) {
		time.Sleep(time.Second)
		_, err := f.pull(1, "", privateRepo, oci.Reference{Tag: "missing"})
		f.check("a pull of a missing tag", err, oci.ErrNotFound)
		_, err = f.pull(1, "", privateRepo, latest)
		f.check("the next pull", err, nil)
	})
}

// The farm's credential has its own limit.
func TestATagOfASharedRepositoryMovesWhileAnonymousRequestsAreRateLimited(t *testing.T) {
	for node := range 3 {
		afterSharedPull(t, func(f *farm, _ oci.Digest) {
			want := f.put(privateRepo, "latest", "moved")
			time.Sleep(2 * tagTTL)
			f.limitOnce(latest)
			if got, err := f.pull(node, "", privateRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("a pull at node %d = %s, %v; want %s", node, got.Digest, err, want)
			}
		})
	}
}

// A strictConn makes the upstream answer "not found" to a request for the tag "open" that does not accept an OCI manifest.
type strictConn struct{ net.Conn }

func (c strictConn) Write(request []byte) (int, error) {
	if !bytes.Contains(request, []byte(oci.MediaTypeOCIManifest)) {
		request = bytes.Replace(request, []byte("/manifests/open"), []byte("/manifests/none"), 1)
	}
	return c.Conn.Write(request)
}

// The farm's credential has no right. Upstreams answer "not found" when a request accepts no media type that the tag has.
func TestAPublicTagWithAnotherMediaTypeOpensNoSharedRepository(t *testing.T) {
	inFarm(t, 1, func(c *hub.Config, up *mirror.Upstream) {
		withSharedRepositories(c, up)
		dial := up.Client.Dial
		up.Client.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			return strictConn{conn}, err
		}
	}, func(f *farm) {
		secret := f.loseRight()
		_, err := f.pull(0, "alice", privateRepo, secret)
		f.check("a pull of alice", err, nil)
		f.put(privateRepo, "open", "open")
		f.registry.SetPublic(privateRepo.Path)
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 401})
		time.Sleep(2 * tagTTL)

		_, _ = f.mirrors[0].Document(f.t.Context(), tracker.Question{
			Kind: tracker.ResolveTag, Anonymous: true, Repository: privateRepo, Reference: oci.Reference{Tag: "open"},
			Accept: []string{oci.MediaTypeDockerList},
		})
		f.checkClosed(0, secret)
	})
}

// The upstream gives the farm's credential one manifest, but not the one that alice has pulled.
func TestEachObjectOfASharedRepositoryNeedsItsOwnAnswer(t *testing.T) {
	afterSharedPull(t, func(f *farm, open oci.Digest) {
		secret := f.loseRight()
		time.Sleep(3 * time.Hour)
		_, err := f.pull(0, "alice", privateRepo, secret)
		f.check("a pull of alice", err, nil)
		f.registry.SetReaders(privateRepo.Path, "alice", "farm")
		f.registry.MustFault(hub.Fault{Ref: secret.String(), Do: hub.Status, Status: 401})
		for node := range 2 {
			time.Sleep(3 * time.Hour)
			_, err = f.pull(node, "", privateRepo, oci.Reference{Digest: open})
			f.check("the manifest that the farm's credential reads", err, nil)
			f.checkClosed(node, secret)
		}
	})
}

// The first node owns the list, but only the second one has cached it.
func TestTheTagsOfASharedRepositoryAreListedWhileTheUpstreamIsDown(t *testing.T) {
	afterSharedPull(t, func(f *farm, _ oci.Digest) {
		f.lost.Store(true)
		_, err := f.mirrors[1].Tags(f.t.Context(), privateRepo, 0, "")
		f.check("the list before the outage", err, nil)
		f.lost.Store(false)
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		if page, err := f.mirrors[2].Tags(f.t.Context(), privateRepo, 0, ""); err != nil || !page.Stale {
			f.t.Errorf("Tags during the outage = stale %t, %v; want the last known list", page.Stale, err)
		}
		q := tracker.Question{Kind: tracker.ListTags, Repository: privateRepo}
		_, err = f.mirrors[0].Document(f.t.Context(), q)
		f.check("the question of an agent", err, nil)
	})
}

func TestAnOperatorEndsTheSharingOfARepositoryAtOnce(t *testing.T) {
	afterSharedPull(t, func(f *farm, d oci.Digest) {
		f.runStore(1)
		f.upstream.Shared = nil
		node := f.crash(1) // the server still shares it
		f.checkClosed(node, latest)
		f.checkClosed(node, oci.Reference{Digest: d})
	})
}

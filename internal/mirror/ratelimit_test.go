package mirror_test

import (
	"bytes"
	"context"
	"net"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
)

// An anonymousConn turns anonymous requests for a token into requests for the repository "limited".
type anonymousConn struct{ net.Conn }

func (c anonymousConn) Write(p []byte) (int, error) {
	request := p
	if !bytes.Contains(p, []byte("Authorization:")) {
		request = bytes.Replace(p, []byte("GET /token?"), []byte("GET /v2/limited/tags/list?"), 1)
	}
	_, err := c.Conn.Write(request)
	return len(p), err
}

// inLimitedFarm runs test in a farm of two nodes with a credential. The upstream answers 429 to all anonymous requests.
func inLimitedFarm(t *testing.T, test func(f *farm)) {
	t.Helper()
	configure := func(c *hub.Config, up *mirror.Upstream) {
		withFarmCredential(c, up)
		dial := up.Client.Dial
		up.Client.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
			conn, err := dial(ctx, network, address)
			return anonymousConn{conn}, err
		}
	}
	inFarm(t, 2, configure, func(f *farm) {
		f.registry.MustFault(hub.Fault{Repo: "limited", Do: hub.Status, Status: 429, Wait: time.Hour})
		test(f)
	})
}

func TestALoginWorksWhileAnonymousRequestsAreRateLimited(t *testing.T) {
	for node := range 2 { // the owner, and another node
		inLimitedFarm(t, func(f *farm) {
			want, layer := f.put(privateRepo, "latest", ""), []byte("layer")
			_, err := f.registry.PutBlob(privateRepo.Path, layer)
			f.check("PutBlob", err, nil)
			f.check("bob", f.allow(node, "bob", privateRepo, latest), oci.ErrUnauthorized)
			if got, err := f.pull(node, "alice", privateRepo, latest); err != nil || got.Digest != want {
				f.t.Errorf("a pull of alice at node %d = %s, %v; want %s", node, got.Digest, err, want)
			}
			blob := access.Target{Blob: oci.FromBytes(oci.SHA256, layer)}
			_, err = f.mirrors[node].StatBlob(f.as("alice"), privateRepo, blob.Blob)
			f.check("the size of the layer", err, nil)

			for other, m := range f.mirrors {
				for _, target := range []access.Target{{Manifest: latest}, {Manifest: oci.Reference{Digest: want}}, blob} {
					for _, user := range []string{"", "bob"} {
						if m.Allow(f.t.Context(), access.Request{Repository: privateRepo, Caller: caller(user), Target: target}) == nil {
							f.t.Errorf("node %d allows the user %q to read %v", other, user, target)
						}
					}
				}
			}
			if n := f.registry.Stats().ByUser["farm"].Requests; n != 0 {
				f.t.Errorf("the farm's credential was used %d times; want 0", n)
			}
		})
	}
}

// afterSharedBecomesPrivate runs test twice in a farm of three nodes, with the tag and the digest of a new manifest in privateRepo.
// The first two nodes have seen the shared repository while it was public. Now only the readers may read it.
func afterSharedBecomesPrivate(t *testing.T, readers []string, test func(f *farm, secret oci.Reference)) {
	t.Helper()
	for _, byTag := range []bool{true, false} {
		inFarm(t, 3, withSharedRepositories, func(f *farm) {
			f.registry.SetPublic(privateRepo.Path)
			f.put(privateRepo, "latest", "")
			_, err := f.pull(1, "", privateRepo, latest)
			f.check("a pull while the repository is public", err, nil)
			f.registry.SetReaders(privateRepo.Path, readers...)
			f.registry.RevokeTokens()
			secret := oci.Reference{Digest: f.put(privateRepo, "next", "secret")}
			if byTag {
				secret = oci.Reference{Tag: "next"}
			}
			test(f, secret)
		})
	}
}

func TestARateLimitOpensNoSharedRepositoryThatTheFarmCannotRead(t *testing.T) {
	afterSharedBecomesPrivate(t, []string{"alice"}, func(f *farm, secret oci.Reference) {
		f.lost.Store(true)
		_, err := f.pull(2, "alice", privateRepo, secret)
		f.check("a pull of alice", err, nil)
		f.lost.Store(false)
		f.limitOnce(secret)
		f.checkClosed(1, secret)
	})
}

// After such an access check, an agent with a token could put the content into the owner's cache before the client's read.
func TestARateLimitAllowsNoNewContentThatTheFarmCannotRead(t *testing.T) {
	for node := range 2 {
		afterSharedBecomesPrivate(t, []string{"alice"}, func(f *farm, secret oci.Reference) {
			f.limitOnce(secret)
			if f.allow(node, "", privateRepo, secret) == nil {
				f.t.Errorf("node %d allows a client without a login to read %s", node, secret)
			}
		})
	}
}

func TestASharedRepositoryGivesNewContentAfterARateLimit(t *testing.T) {
	for node := range 2 {
		afterSharedBecomesPrivate(t, []string{"farm"}, func(f *farm, added oci.Reference) {
			missing := oci.Reference{Tag: "missing"}
			f.limitOnce(missing)
			_, err := f.pull(node, "", privateRepo, missing)
			f.check("a pull of a missing tag", err, oci.ErrNotFound)
			f.limitOnce(added)
			_, err = f.pull(node, "", privateRepo, added)
			f.check("a pull of new content", err, nil)
		})
	}
}

func TestALoginDuringARateLimitClosesNoPublicContent(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.put(publicRepo, "latest", "")
		_, err := f.pull(1, "", publicRepo, latest)
		f.check("a pull", err, nil)
		added := oci.Reference{Digest: f.put(publicRepo, "next", "next")}
		for _, ref := range []oci.Reference{added, latest} {
			time.Sleep(2 * tagTTL)
			f.limitOnce(ref)
			_, err = f.pull(1, "alice", publicRepo, ref)
			f.check("a pull of alice", err, nil)
		}

		time.Sleep(2 * tagTTL)
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		_, err = f.pull(1, "", publicRepo, latest)
		f.check("an anonymous pull in a later outage", err, nil)
	})
}

package mirror_test

import (
	"bytes"
	"context"
	"net"
	"testing"
	"time"

	"github.com/pullonce/pullonce/access"
	"github.com/pullonce/pullonce/internal/hub"
	"github.com/pullonce/pullonce/mirror"
	"github.com/pullonce/pullonce/oci"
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
			_, err = f.mirrors[node].StatBlob(f.t.Context(), privateRepo, blob.Blob)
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

// A private read would keep anonymous clients from this repository in later outages.
func TestALoginRecordsNoPrivateReadInARateLimitedPublicRepository(t *testing.T) {
	for _, c := range []struct{ first, second int }{{0, 0}, {0, 1}, {1, 0}} { // the nodes of the two pulls
		inFarm(t, 2, nil, func(f *farm) {
			f.put(publicRepo, "latest", "")
			f.lost.Store(true) // only one node learns that the repository is public
			_, err := f.pull(c.first, "", publicRepo, latest)
			f.check("a pull", err, nil)
			f.lost.Store(false)
			added := oci.Reference{Digest: f.put(publicRepo, "next", "next")}
			f.registry.MustFault(hub.Fault{Ref: added.String(), Do: hub.Status, Status: 429, Wait: tagTTL, Count: 1})
			_, _ = f.pull(c.second, "alice", publicRepo, added)
			if keys := f.stores[c.second].RecordKeys("private-read"); len(keys) > 0 {
				f.t.Errorf("%+v: the node has recorded private reads in %v; want none", c, keys)
			}

			time.Sleep(tagTTL + time.Second)
			f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			_, err = f.pull(c.second, "", publicRepo, latest)
			f.check("an anonymous pull in a later outage", err, nil)
		})
	}
}

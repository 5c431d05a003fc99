package farmtest

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/node"
	unpackpb "github.com/pullonce/pullonce/proto/unpack"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	unpackResults = "p2pd_unpack_layers_total"
	unpackQueued  = "p2pd_unpack_queued_layers"
)

// The farm unpacks each layer only once, on a server. Unpacking must not cause a second upstream download (P1).
func TestUnpackRunsOncePerLayer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Agents: 2})
		i := testfarm.BuildGzipImage(t, f, testfarm.Web, 2801, 3<<20, 5000, 6000, 7000, 8000, 9000)
		agents := f.Agents()
		if r := agents[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/1"); r.Status != http.StatusOK {
			t.Fatalf("GET manifest = %+v; want status 200", r)
		}

		for _, layer := range i.Layers {
			q := testfarm.LayerOf("docker.io/"+testfarm.Web+":1", layer)
			if _, err := testfarm.OpenLayer(t, agents[0], q); err == nil {
				t.Error("first OpenLayer call succeeded; want it to fail without waiting for unpacking")
			}

			first := testfarm.AwaitUnpacked(t, f, agents[0], q)
			second := testfarm.AwaitUnpacked(t, f, agents[1], q)
			if first.DiffID.String() != layer.DiffID.String() || second.Digest != first.Digest {
				t.Errorf("unpacked layers = %+v and %+v; want equal digests and diff ID %s",
					first, second, layer.DiffID)
			}

			q.Original = true
			if original, err := testfarm.OpenLayer(t, agents[0], q); err != nil || original.Digest != q.Digest {
				t.Errorf("OpenLayer(original) = %+v, %v; want digest %s", original, err, q.Digest)
			}
		}

		f.Add(nil) // the new server becomes responsible for some layers
		f.Settle()
		for _, layer := range i.Layers {
			testfarm.AwaitUnpacked(t, f, agents[1], testfarm.LayerOf(testfarm.Web, layer))
		}

		f.Eventually("the unpack queues to drain", func() bool { return f.Sum(unpackQueued) == 0 })
		if n := f.Sum(unpackResults); int(n) != len(i.Layers) {
			t.Errorf("farm unpacked %v layers; want %d", n, len(i.Layers))
		}
		if n := agents[0].Metric(unpackResults) + agents[1].Metric(unpackResults); n != 0 {
			t.Errorf("agents unpacked %v layers; want 0", n)
		}
		if sent := f.Hub.Stats().BlobBytes; sent > i.UniqueBytes() {
			t.Errorf("upstream sent %d bytes; want at most %d (P1)", sent, i.UniqueBytes())
		}
	})
}

func TestUnpackRepeatsAfterNodeJoinsAnotherFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n := f.Nodes[0]
		q := testfarm.LayerOf(testfarm.Web, testfarm.BuildGzipImage(t, f, testfarm.Web, 2809, 5000).Layers[0])
		old := testfarm.AwaitUnpacked(t, f, n, q)

		f.NewTokens()
		n.ChangeToken(f.ServerToken)
		if _, err := testfarm.OpenLayer(t, n, q); err == nil {
			t.Error("OpenLayer returned a layer unpacked by the previous farm; want an error")
		}

		got, want := testfarm.AwaitUnpacked(t, f, n, q), f.ServerToken.Farm()
		if farm, err := n.Admin().Farm(t.Context()); farm != want {
			t.Errorf("Farm() = %q, %v; want %s", farm, err, want)
		}
		if got.Farm != want || old.Farm == want || got.Digest != old.Digest {
			t.Errorf("unpacked layer = %+v, previously %+v; want the same digest with the new farm ID %s",
				got, old, want)
		}
	})
}

func TestUnpackRepeatsAfterEviction(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) { c.Store.MaxBytes = 16 << 20 })
		n := f.Nodes[0]
		i := testfarm.BuildGzipImage(t, f, testfarm.Web, 2802, 1<<20)
		q := testfarm.LayerOf(testfarm.Web, i.Layers[0])
		first := testfarm.AwaitUnpacked(t, f, n, q)

		if r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/1"); r.Status != http.StatusOK {
			t.Fatalf("GET manifest = %+v; want status 200", r)
		}
		testfarm.AwaitUnpacked(t, f, n, q)
		if err := n.Admin().LayerMounted(t.Context(), q); err != nil {
			t.Fatal(err)
		}

		list, err := n.Admin().Pulls(t.Context(), "", pulls.Query{}, 0)
		if err != nil || len(list.Pulls) != 1 || list.Pulls[0].Mounted != 1 {
			t.Errorf("Pulls() = %+v, %v; want 1 pull with 1 mounted layer", list.Pulls, err)
		}

		seed := uint64(2900)
		f.Eventually("the layer to be evicted and unpacked again", func() bool {
			seed++
			otherImage := testfarm.BuildGzipImage(t, f, "team/other", seed, 4<<20, 4<<20, 4<<20, 4<<20, 4<<20)
			for _, layer := range otherImage.Layers {
				if err := n.Pull(t.Context(), "team/other", layer.Digest); err != nil {
					t.Fatal(err)
				}
			}
			if again := testfarm.AwaitUnpacked(t, f, n, q); again.Digest != first.Digest {
				t.Fatalf("digest after unpacking again = %s; want %s", again.Digest, first.Digest)
			}
			return n.Metric(unpackResults) >= 2
		})
	})
}

func TestUnpackInAdvanceOnlyIfFastStartIsEnabled(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		pushAndWarm := func(seed uint64) (pushed, warmed *images.Image) {
			pushed = testfarm.BuildGzipImage(t, f, "", seed, 5000, 6000)
			warmed = testfarm.BuildGzipImage(t, f, testfarm.Web, seed+1, 7000)
			if err := server.Push(t.Context(), pushed, "farm.internal/team/app", "1", images.Auth{}); err != nil {
				t.Fatal(err)
			}
			testfarm.WarmAll(t, f, testfarm.Web+"@"+warmed.Digest.String(), testfarm.Hour)
			return pushed, warmed
		}

		pushAndWarm(2810)
		testfarm.AttachP2pengine(t, f, agent).Change(func(r *p2pengineapi.Report) { r.FastStart = true })
		f.Eventually("the server to see a member with fast start enabled", func() bool {
			list, err := server.Admin().Members(t.Context(), 0)
			return err == nil && (list.Members[0].FastStart || list.Members[1].FastStart)
		})

		pushed, warmed := pushAndWarm(2820)
		f.Eventually("three layers to be unpacked", func() bool {
			return f.Sum(unpackResults) >= 3 && f.Sum(unpackQueued) == 0
		})
		if n := f.Sum(unpackResults); n != 3 {
			t.Errorf("farm unpacked %v layers; want only the 3 added after fast start was enabled", n)
		}
		testfarm.AwaitUnpacked(t, f, agent, testfarm.LayerOf(testfarm.Web, warmed.Layers[0]))

		testfarm.SetUser(t, f, server, "alice", "a")
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")
		hosted := testfarm.LayerOf("farm.internal/team/app:1", pushed.Layers[1])
		_, err := testfarm.OpenLayer(t, agent, hosted)
		if err == nil || !strings.Contains(err.Error(), oci.ErrUnauthorized.Error()) {
			t.Errorf("OpenLayer(hosted layer) without credentials = %v; want %v (P6)", err, oci.ErrUnauthorized)
		}

		r := agent.Request(t.Context(), http.MethodGet, "farm.internal/team/app/manifests/1",
			"Authorization", testfarm.BasicAuth("alice:a"))
		if r.Status != http.StatusOK {
			t.Fatalf("GET manifest with credentials = %+v; want status 200", r)
		}
		testfarm.AwaitUnpacked(t, f, agent, hosted)
	})
}

// Only servers are trusted to report a layer's unpacked content, so a node must check that a peer has a server
// certificate before sending it the Find RPC (P12).
func TestUnpackRequestsAreSentOnlyToServers(t *testing.T) {
	if rule, _ := peers.RuleOf(unpackpb.Unpack_Find_FullMethodName); !rule.ToServer {
		t.Error("the Find RPC may be sent to any node; want it restricted to servers")
	}
}

// Only a host that is authorized to read a private layer can have it unpacked or receive the result (P6, P12).
func TestUnpackPrivateLayerRequiresAuthorization(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{
			Servers: 1,
			Agents:  2,
			Hub: hub.Config{
				Users:   map[string]string{"alice": "a-pass", testfarm.FarmUser: "f-pass"},
				Private: map[string][]string{testfarm.SecretRepo: {"alice", testfarm.FarmUser}},
			},
			Change: func(i int, c *node.Config) {
				if u := c.Mirror.Upstreams[oci.DockerHub]; i == 0 {
					u.Client.Username = testfarm.FarmUser
					u.Client.Password = "f-pass"
					c.Mirror.Upstreams[oci.DockerHub] = u
				}
			},
		})

		server := f.Nodes[0]
		allowed := f.Nodes[1]
		other := f.Nodes[2]
		secret := testfarm.BuildGzipImage(t, f, testfarm.SecretRepo, 2830, 5000).Layers[0]
		unread := testfarm.BuildGzipImage(t, f, testfarm.SecretRepo, 2831, 6000).Layers[0]
		testfarm.BuildGzipImage(t, f, testfarm.OpenRepo, 2832, 7000)

		request := &unpackpb.FindRequest{
			Upstream: oci.DockerHub,
			Path:     testfarm.SecretRepo,
			Digest:   unread.Digest.String(),
			Size:     unread.Size,
		}
		err := server.DialAs(f.Attacker()).Send(t.Context(), unpackpb.Unpack_Find_FullMethodName, request)
		if err != nil {
			t.Fatal(err)
		}

		authHeader := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		r := allowed.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/1", authHeader...)
		if r.Status != http.StatusOK {
			t.Fatalf("GET manifest with credentials = %+v; want status 200", r)
		}
		if _, err := testfarm.OpenLayer(t, allowed, testfarm.LayerOf(testfarm.SecretRepo, secret)); err == nil {
			t.Fatal("first OpenLayer call succeeded; want it to fail without waiting for unpacking")
		}

		// Fall back to a normal pull, as a container engine would. This host may be the only one with credentials.
		r = allowed.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/blobs/"+secret.Digest.String(),
			authHeader...)
		if r.Status != http.StatusOK {
			t.Fatalf("GET layer with credentials = %+v; want status 200", r)
		}
		testfarm.AwaitUnpacked(t, f, allowed, testfarm.LayerOf(testfarm.SecretRepo, secret))

		for _, denied := range []struct {
			n     *testfarm.Node
			image string
			want  error
		}{
			{other, testfarm.SecretRepo, oci.ErrUnauthorized},
			{server, testfarm.SecretRepo, oci.ErrUnauthorized},
			{allowed, testfarm.OpenRepo, oci.ErrNotFound},
			{allowed, "localhost:1/docker.io/" + testfarm.SecretRepo, oci.ErrNameUnknown},
			{allowed, "127.0.0.1:01/docker.io/" + testfarm.SecretRepo, oci.ErrNameUnknown},
		} {
			for _, original := range []bool{false, true} {
				q := testfarm.LayerOf(denied.image, secret)
				q.Original = original
				_, err := testfarm.OpenLayer(t, denied.n, q)
				if err == nil || !strings.Contains(err.Error(), denied.want.Error()) {
					t.Errorf("OpenLayer(%+v) = %v; want %v", q, err, denied.want)
				}
			}
		}

		f.Eventually("the server's unpack queue to drain", func() bool { return server.Metric(unpackQueued) == 0 })
		if f.Hub.Stats().Blobs[unread.Digest.String()].Bytes > 0 {
			t.Error("server used the farm's credentials to download a private layer for an attacker; want no download")
		}
	})
}

// If the caller of OpenLayer will hard-link the layer's file, the node stores the layer on disk and responds with
// progress updates instead of the content.
func TestOpenLayerOmitsContentForHardLinkRequest(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		q := testfarm.LayerOf(testfarm.Web, testfarm.BuildGzipImage(t, f, testfarm.Web, 2899, 3<<20).Layers[0])
		agent := f.Agents()[1]
		want := testfarm.AwaitUnpacked(t, f, f.Agents()[0], q)

		q.HardLink = true
		_, body, err := agent.Admin().OpenLayer(t.Context(), q)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = body.Close() }()
		if progress, err := io.ReadAll(body); err != nil || len(progress) == 0 || len(progress) > 100 {
			t.Fatalf("ReadAll(response) = %d bytes, %v; want 1 to 100 bytes of progress updates", len(progress), err)
		}

		data, err := os.ReadFile(testfarm.BlobFile(agent, want.Digest))
		if err != nil || oci.FromBytes(oci.SHA256, data) != want.Digest {
			t.Errorf("ReadFile(blob file) = %d bytes, %v; want the unpacked layer", len(data), err)
		}
	})
}

func TestUnpackLogsInaccessibleRepositoryOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.New(t, hub.Config{
			Basic:   true,
			Users:   map[string]string{"alice": "a-pass"},
			Private: map[string][]string{testfarm.SecretRepo: {"alice"}},
		})
		var lines lineCounter
		f.Open = func(ctx context.Context, cfg node.Config, _ *slog.Logger) (testfarm.Daemon, error) {
			return node.Open(ctx, cfg, slog.New(slog.NewTextHandler(&lines, nil)))
		}
		f.Start(testfarm.Options{Servers: 1, Agents: 1})

		layer := testfarm.BuildGzipImage(t, f, testfarm.SecretRepo, 5900, 5000).Layers[0]
		agent := f.Agents()[0]
		authHeader := []string{"Authorization", testfarm.BasicAuth("alice:a-pass")}

		for range 3 {
			for _, path := range []string{"/manifests/1", "/blobs/" + layer.Digest.String()} {
				r := agent.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+path, authHeader...)
				if r.Status != 200 {
					t.Fatalf("GET %s = %+v; want status 200", path, r)
				}
			}
			if _, err := testfarm.OpenLayer(t, agent, testfarm.LayerOf(testfarm.SecretRepo, layer)); err == nil {
				t.Fatal("OpenLayer succeeded although no server can read the repository; want an error")
			}
			time.Sleep(time.Minute)
		}
		if got := lines.Load(); got != 1 {
			t.Errorf("logged %d lines about the inaccessible repository; want 1", got)
		}

		// After one authenticated pull on the server, the server can unpack the layer.
		f.Servers()[0].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/blobs/"+layer.Digest.String(),
			authHeader...)
		testfarm.AwaitUnpacked(t, f, agent, testfarm.LayerOf(testfarm.SecretRepo, layer))
	})
}

// A lineCounter counts log lines reporting that a layer is unavailable for fast start.
type lineCounter struct{ atomic.Int32 }

func (c *lineCounter) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte("not unpacked")) || bytes.Contains(line, []byte("fast start is unavailable")) {
		c.Add(1)
	}
	return len(line), nil
}

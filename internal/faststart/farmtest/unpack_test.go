package farmtest

import (
	"bytes"
	"context"
	"io"
	"log/slog"
	"net/http"
	"os"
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

// The servers read the layers from the same swarms as the hosts (P1).
func TestALayerIsUnpackedOnceForTheFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 2, Agents: 2})
		i, agents := testfarm.ImageAt(t, f, testfarm.Web, 2801, 3<<20, 5000, 6000, 7000, 8000, 9000), f.Agents()
		if r := agents[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/1"); r.Status != http.StatusOK {
			t.Fatalf("manifest: %+v", r)
		}
		for _, layer := range i.Layers {
			q := testfarm.LayerOf("docker.io/"+testfarm.Web+":1", layer)
			if _, err := testfarm.OpenLayer(t, agents[0], q); err == nil {
				t.Error("the first question has waited for the server")
			}
			first := testfarm.AwaitUnpacked(t, f, agents[0], q)
			second := testfarm.AwaitUnpacked(t, f, agents[1], q)
			if first.DiffID.String() != layer.DiffID.String() || second.Digest != first.Digest {
				t.Errorf("unpacked layers = %+v and %+v; want the same, with the diff id %s",
					first, second, layer.DiffID)
			}
			q.Original = true
			if original, err := testfarm.OpenLayer(t, agents[0], q); err != nil || original.Digest != q.Digest {
				t.Errorf("original layer = %+v, %v; want %s", original, err, q.Digest)
			}
		}

		f.Add(nil) // it becomes responsible for some layers
		f.Settle()
		for _, layer := range i.Layers {
			testfarm.AwaitUnpacked(t, f, agents[1], testfarm.LayerOf(testfarm.Web, layer))
		}
		f.Eventually("the servers are idle", func() bool { return f.Sum(unpackQueued) == 0 })
		if n := f.Sum(unpackResults); int(n) != len(i.Layers) {
			t.Errorf("%v layers were unpacked; want each of %d once", n, len(i.Layers))
		}
		if n := agents[0].Metric(unpackResults) + agents[1].Metric(unpackResults); n != 0 {
			t.Errorf("agents have unpacked %v layers", n)
		}
		if sent := f.Hub.Stats().BlobBytes; sent > i.UniqueBytes() {
			t.Errorf("the upstream has sent %d bytes of %d (P1)", sent, i.UniqueBytes())
		}
	})
}

func TestAnUnpackedLayerNamesItsFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		n, q := f.Nodes[0], testfarm.LayerOf(testfarm.Web, testfarm.ImageAt(t, f, testfarm.Web, 2809, 5000).Layers[0])
		old := testfarm.AwaitUnpacked(t, f, n, q)
		f.NewTokens()
		n.ChangeToken(f.ServerToken)
		if _, err := testfarm.OpenLayer(t, n, q); err == nil {
			t.Error("the new farm has the old one's unpacked layer")
		}
		now, want := testfarm.AwaitUnpacked(t, f, n, q), f.ServerToken.Farm()
		if farm, err := n.Admin().Farm(t.Context()); farm != want {
			t.Errorf("Farm() = %q, %v; want %s", farm, err, want)
		}
		if now.Farm != want || old.Farm == want || now.Digest != old.Digest {
			t.Errorf("layer = %+v after %+v; want the same bytes in the farm %s", now, old, want)
		}
	})
}

func TestAnEvictedUnpackedLayerIsMadeAgain(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) { c.Store.MaxBytes = 16 << 20 })
		n, i := f.Nodes[0], testfarm.ImageAt(t, f, testfarm.Web, 2802, 1<<20)
		q := testfarm.LayerOf(testfarm.Web, i.Layers[0])
		first := testfarm.AwaitUnpacked(t, f, n, q)
		if r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/1"); r.Status != http.StatusOK {
			t.Fatalf("manifest: %+v", r)
		}
		testfarm.AwaitUnpacked(t, f, n, q)
		if err := n.Admin().LayerMounted(t.Context(), q); err != nil {
			t.Fatal(err)
		}
		if list, err := n.Admin().Pulls(t.Context(), "", pulls.Query{}, 0); err != nil ||
			len(list.Pulls) != 1 || list.Pulls[0].Mounted != 1 {
			t.Errorf("pulls = %+v, %v; want one, with a mounted layer", list.Pulls, err)
		}

		seed := uint64(2900)
		f.Eventually("the layer is unpacked a second time", func() bool {
			seed++
			for _, layer := range testfarm.ImageAt(t, f, "team/other", seed, 4<<20, 4<<20, 4<<20, 4<<20, 4<<20).Layers {
				if err := n.Pull(t.Context(), "team/other", layer.Digest); err != nil {
					t.Fatal(err)
				}
			}
			if again := testfarm.AwaitUnpacked(t, f, n, q); again.Digest != first.Digest {
				t.Fatalf("the second unpacked form is %s; want %s again", again.Digest, first.Digest)
			}
			return n.Metric(unpackResults) >= 2
		})
	})
}

func TestPushAndWarmUnpackOnlyInAFarmWithFastStart(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		server, agent := f.Nodes[0], f.Nodes[1]
		pushAndWarm := func(seed uint64) (pushed, warmed *images.Image) {
			pushed, warmed = testfarm.ImageAt(t, f, "", seed, 5000, 6000),
				testfarm.ImageAt(t, f, testfarm.Web, seed+1, 7000)
			if err := server.Push(t.Context(), pushed, "farm.internal/team/app", "1", images.Auth{}); err != nil {
				t.Fatal(err)
			}
			testfarm.WarmAll(t, f, testfarm.Web+"@"+warmed.Digest.String(), testfarm.Hour)
			return pushed, warmed
		}
		pushAndWarm(2810)
		testfarm.AttachP2pengine(t, f, agent).Change(func(r *p2pengineapi.Report) { r.FastStart = true })
		f.Eventually("the server knows of fast start", func() bool {
			list, err := server.Admin().Members(t.Context(), 0)
			return err == nil && (list.Members[0].FastStart || list.Members[1].FastStart)
		})
		pushed, warmed := pushAndWarm(2820)
		f.Eventually("three unpacked layers", func() bool {
			return f.Sum(unpackResults) >= 3 && f.Sum(unpackQueued) == 0
		})
		if n := f.Sum(unpackResults); n != 3 {
			t.Errorf("%v layers were unpacked; want only the 3 after fast start was turned on", n)
		}
		testfarm.AwaitUnpacked(t, f, agent, testfarm.LayerOf(testfarm.Web, warmed.Layers[0]))

		testfarm.SetUser(t, f, server, "alice", "a")
		testfarm.SetPermissions(t, f, "rules: [{match: farm.internal/team/*, who: alice, allow: [read, write]}]")
		hosted := testfarm.LayerOf("farm.internal/team/app:1", pushed.Layers[1])
		if _, err := testfarm.OpenLayer(t, agent, hosted); err == nil {
			t.Error("a host without a login gets the hosted layer (P6)")
		}
		if r := agent.Request(t.Context(), http.MethodGet, "farm.internal/team/app/manifests/1", "Authorization",
			testfarm.BasicAuth("alice:a")); r.Status != http.StatusOK {
			t.Fatalf("manifest with a login: %+v", r)
		}
		testfarm.AwaitUnpacked(t, f, agent, hosted)
	})
}

// P12. The table of roles makes a node check the certificate before it asks.
func TestOnlyAServerSaysWhatALayerContains(t *testing.T) {
	if rule, _ := peers.RuleOf(unpackpb.Unpack_Find_FullMethodName); !rule.ToServer {
		t.Error("a node believes an agent that answers Find")
	}
}

// P6, P12.
func TestAPrivateLayerIsUnpackedOnlyForAHostThatMayReadIt(t *testing.T) {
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
		secret, unread := testfarm.ImageAt(t, f, testfarm.SecretRepo, 2830, 5000).Layers[0],
			testfarm.ImageAt(t, f, testfarm.SecretRepo, 2831, 6000).Layers[0]
		testfarm.ImageAt(t, f, testfarm.OpenRepo, 2832, 7000)

		request := &unpackpb.FindRequest{
			Upstream: oci.DockerHub,
			Path:     testfarm.SecretRepo,
			Digest:   unread.Digest.String(),
			Size:     unread.Size,
		}
		if err := server.DialAs(f.Attacker()).Send(t.Context(), unpackpb.Unpack_Find_FullMethodName,
			request); err != nil {
			t.Fatal(err)
		}

		login := testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)
		if r := allowed.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/manifests/1",
			login...); r.Status != http.StatusOK {
			t.Fatalf("manifest with a login: %+v", r)
		}
		if _, err := testfarm.OpenLayer(t, allowed, testfarm.LayerOf(testfarm.SecretRepo, secret)); err == nil {
			t.Fatal("the first question has waited for the server")
		}
		// The engine then pulls the layer. Only this host's login may be able to bring it into the farm.
		if r := allowed.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/blobs/"+secret.Digest.String(),
			login...); r.Status != http.StatusOK {
			t.Fatalf("layer with a login: %+v", r)
		}
		testfarm.AwaitUnpacked(t, f, allowed, testfarm.LayerOf(testfarm.SecretRepo, secret))
		for _, refused := range []struct {
			n     *testfarm.Node
			image string
		}{
			{other, testfarm.SecretRepo},
			{server, testfarm.SecretRepo},
			{allowed, testfarm.OpenRepo},
			{allowed, "localhost:1/docker.io/" + testfarm.SecretRepo},
			{allowed, "127.0.0.1:01/docker.io/" + testfarm.SecretRepo},
		} {
			for _, original := range []bool{false, true} {
				q := testfarm.LayerOf(refused.image, secret)
				q.Original = original
				if _, err := testfarm.OpenLayer(t, refused.n, q); err == nil {
					t.Errorf("%+v got the private layer", q)
				}
			}
		}

		f.Eventually("the server is idle", func() bool { return server.Metric(unpackQueued) == 0 })
		if f.Hub.Stats().Blobs[unread.Digest.String()].Bytes > 0 {
			t.Error("an agent has made the server read a private layer with the farm's credential")
		}
	})
}

func TestANodeStoresALayerForAHardLinkWithoutSendingIt(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		q, agent := testfarm.LayerOf(testfarm.Web, testfarm.ImageAt(t, f, testfarm.Web, 2899, 3<<20).Layers[0]),
			f.Agents()[1]
		want := testfarm.AwaitUnpacked(t, f, f.Agents()[0], q)
		q.HardLink = true
		_, body, err := agent.Admin().OpenLayer(t.Context(), q)
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = body.Close() }()
		if progress, err := io.ReadAll(body); err != nil || len(progress) == 0 || len(progress) > 100 {
			t.Fatalf("the answer has %d bytes, %v; want a few signs of progress", len(progress), err)
		}
		data, err := os.ReadFile(testfarm.BlobFile(agent, want.Digest))
		if err != nil || oci.FromBytes(oci.SHA256, data) != want.Digest {
			t.Errorf("the node's file at the end of the answer: %d bytes, %v; want the unpacked layer", len(data), err)
		}
	})
}

func TestARepositoryThatNoServerMayReadIsLoggedOnce(t *testing.T) {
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
		layer := testfarm.ImageAt(t, f, testfarm.SecretRepo, 5900, 5000).Layers[0]
		agent, login := f.Agents()[0], []string{"Authorization", testfarm.BasicAuth("alice:a-pass")}
		for range 3 {
			for _, path := range []string{"/manifests/1", "/blobs/" + layer.Digest.String()} {
				if r := agent.Request(t.Context(), http.MethodGet, testfarm.SecretRepo+path,
					login...); r.Status != 200 {
					t.Fatalf("GET %s = %+v", path, r)
				}
			}
			if _, err := testfarm.OpenLayer(t, agent, testfarm.LayerOf(testfarm.SecretRepo, layer)); err == nil {
				t.Fatal("the layer is unpacked")
			}
			time.Sleep(time.Minute)
		}
		if got := lines.Load(); got != 1 {
			t.Errorf("the server has logged %d lines about it; want 1", got)
		}

		// One pull on the server is the cure.
		f.Servers()[0].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/blobs/"+layer.Digest.String(),
			login...)
		testfarm.AwaitUnpacked(t, f, agent, testfarm.LayerOf(testfarm.SecretRepo, layer))
	})
}

// A lineCounter counts the log lines about layers that get no fast start.
type lineCounter struct{ atomic.Int32 }

func (c *lineCounter) Write(line []byte) (int, error) {
	if bytes.Contains(line, []byte("not unpacked")) || bytes.Contains(line, []byte("fast start is unavailable")) {
		c.Add(1)
	}
	return len(line), nil
}

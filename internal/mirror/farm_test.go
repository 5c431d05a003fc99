package mirror_test

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// The repositories of these tests. alice and the farm may read the private one, bob may not.
var (
	publicRepo  = oci.Repository{Upstream: "registry.test", Path: "library/app"}
	privateRepo = oci.Repository{Upstream: "registry.test", Path: "team/app"}
	hostedRepo  = oci.Repository{Upstream: "farm.test", Path: "app"}
)

const (
	tagTTL    = time.Minute
	authTTL   = 5 * time.Minute
	authStale = time.Hour
	manifest  = `{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":{"mediaType":"a/b","digest":"sha256:0000000000000000000000000000000000000000000000000000000000000000","size":1},"layers":[]}`
)

// A farm is an upstream registry and some Mirrors in one synctest bubble. Mirrors reach the registry by pipes and each other
// by calls. The first Mirror owns all names.
type farm struct {
	t        *testing.T
	registry *hub.Hub
	upstream mirror.Upstream
	mirrors  []*mirror.Mirror
	clients  []*mirror.ClientCredentials // of each Mirror
	stores   []*blobstore.Store          // of each Mirror
	dirs     []string                    // of each store
	checked  atomic.Int64                // tokens that the first node has tried for others
	lost     atomic.Bool                 // the first node does not answer questions that it owns
	down     atomic.Bool                 // the first node answers nothing
	agents   atomic.Bool                 // only the first node is a server
	inside   atomic.Bool                 // the nodes have no internet access, as far as they know

	catalog struct{ mirror.Hosted }
	pinned  func() (oci.Digest, bool) // returns the pin of every tag; may be nil
	keeps   bool                      // the nodes keep every image
}

// Pinned implements mirror.Pins.
func (f *farm) Pinned(context.Context, oci.Repository, string) (oci.Digest, bool) {
	if f.pinned == nil {
		return oci.Digest{}, false
	}
	return f.pinned()
}

// Keeps implements mirror.Pins.
func (f *farm) Keeps(oci.Repository, oci.Digest) bool { return f.keeps }

// LoginAccepted implements mirror.Pins.
func (f *farm) LoginAccepted(oci.Repository, oci.Digest) {}

// PullFailed implements mirror.Pins.
func (f *farm) PullFailed(oci.Repository, oci.Digest, error) {}

// inFarm runs test in a bubble, with a registry as change configures it.
func inFarm(t *testing.T, nodes int, change func(*hub.Config, *mirror.Upstream), test func(f *farm)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		pipes := &pipeListener{conns: make(chan net.Conn), closed: make(chan struct{})}
		cfg := hub.Config{
			RegistryListener: pipes, AuthListen: hub.Same, CDNListen: hub.Same,
			RegistryURL: "http://registry.test", AuthURL: "http://registry.test", CDNURL: "http://registry.test",
			Users: map[string]string{"alice": "a", "bob": "b", "farm": "f"}, Private: map[string][]string{privateRepo.Path: {"alice", "farm"}},
		}
		up := mirror.Upstream{Client: upstream.Default(), TagTTL: tagTTL, AuthTTL: authTTL, AuthStale: authStale}
		up.Client.URL, up.Client.Dial = "http://registry.test", pipes.dial
		if change != nil {
			change(&cfg, &up)
		}
		registry, err := hub.Start(cfg)
		if err != nil {
			t.Fatal(err)
		}
		f := &farm{t: t, registry: registry, upstream: up}
		t.Cleanup(func() { _ = registry.Close() })
		for range nodes {
			f.mirrors = append(f.mirrors, f.start(t.TempDir()))
		}
		test(f)
	})
}

// start returns a Mirror whose store is in dir.
func (f *farm) start(dir string) *mirror.Mirror {
	f.t.Helper()
	log := slog.New(slog.DiscardHandler)
	f.dirs = append(f.dirs, dir)
	store, err := blobstore.Open(blobstore.Default(dir), log)
	if err != nil {
		f.t.Fatal(err)
	}
	cfg := mirror.Config{Upstreams: map[string]mirror.Upstream{publicRepo.Upstream: f.upstream}, HostedPrefix: hostedRepo.Upstream}
	cfg.Server = len(f.mirrors) == 0
	upstreams, err := mirror.OpenUpstreams(cfg, store, log)
	if err != nil {
		f.t.Fatal(err)
	}
	f.clients = append(f.clients, upstreams.Credentials())
	f.stores = append(f.stores, store)
	joined := make(chan struct{})
	close(joined)
	m := mirror.New(cfg, mirror.Parts{
		Store: store, Upstreams: upstreams, Owners: firstOwnsAll{f, len(f.mirrors)}, Swarms: noSwarms{}, Joined: joined,
		HasEgress: func() bool { return !f.inside.Load() }, Metrics: prometheus.NewRegistry(), Hosted: &f.catalog, Pins: f,
	}, log)
	f.t.Cleanup(func() {
		m.Stop()
		upstreams.Close()
		if err := store.Close(); err != nil {
			f.t.Error(err)
		}
	})
	return m
}

// put pushes a manifest to the registry and returns its digest. Different notes make different manifests.
func (f *farm) put(repo oci.Repository, tag, note string) oci.Digest {
	f.t.Helper()
	raw := []byte(manifest + "\n" + note)
	if _, err := f.registry.PutManifest(repo.Path, tag, oci.MediaTypeOCIManifest, raw); err != nil {
		f.t.Fatal(err)
	}
	return oci.FromBytes(oci.SHA256, raw)
}

// pull asks a node for permission and then for a manifest, as the registry server does.
func (f *farm) pull(node int, user string, repo oci.Repository, ref oci.Reference) (mirror.Manifest, error) {
	ctx := f.as(user)
	if err := f.allowIn(ctx, node, user, repo, ref); err != nil {
		return mirror.Manifest{}, err
	}
	return f.mirrors[node].Manifest(ctx, repo, ref, nil, false)
}

// allow asks a node whether a user may read a manifest. The user "" sends no credential.
func (f *farm) allow(node int, user string, repo oci.Repository, ref oci.Reference) error {
	return f.allowIn(f.t.Context(), node, user, repo, ref)
}

func (f *farm) allowIn(ctx context.Context, node int, user string, repo oci.Repository, ref oci.Reference) error {
	return f.mirrors[node].Allow(ctx, access.Request{Repository: repo, Action: access.Read, Caller: caller(user), Target: access.Target{Manifest: ref}})
}

// caller returns a client with the login of a user. The user "" has none.
func caller(user string) (c access.Caller) {
	if user != "" {
		c.Authorization = access.Credential("Basic " + base64.StdEncoding.EncodeToString([]byte(user+":"+user[:1])))
	}
	return c
}

// check reports an error unless err is want.
func (f *farm) check(what string, err, want error) {
	f.t.Helper()
	if !errors.Is(err, want) {
		f.t.Errorf("%s: %v; want %v", what, err, want)
	}
}

// firstOwnsAll is the Owners of one Mirror in a farm where the first Mirror owns everything.
type firstOwnsAll struct {
	f    *farm
	self int
}

func (o firstOwnsAll) Ask(ctx context.Context, _ string, q tracker.Question, here func(context.Context) (tracker.Answer, error)) (a tracker.Answer, err error) {
	if o.self == 0 || o.f.down.Load() || o.f.lost.Load() {
		return here(ctx)
	}
	if q.Token == "" && !q.Anonymous {
		if q.Token, err = o.f.clients[o.self].PullToken(ctx, q.Repository); err != nil {
			return here(ctx)
		}
	}
	if q.CheckToken {
		o.f.checked.Add(1)
	}
	return o.f.mirrors[0].Document(ctx, q)
}

// reaches reports whether another node answers.
func (o firstOwnsAll) reaches(node int) bool {
	if node == 0 && o.f.down.Load() {
		return false
	}
	return node != o.self
}

func (o firstOwnsAll) AskServers(ctx context.Context, q tracker.Question) (answers []tracker.Answer) {
	q.CachedOnly = true
	for i, m := range o.f.mirrors {
		isServer := i == 0 || !o.f.agents.Load()
		if a, err := m.Document(ctx, q); err == nil && isServer && o.reaches(i) {
			answers = append(answers, a)
		}
	}
	return answers
}

func (o firstOwnsAll) AskHolders(_ context.Context, d oci.Digest, _ bool) ([]byte, bool) {
	for i, store := range o.f.stores {
		if _, raw, err := store.Manifest(d); err == nil && o.reaches(i) {
			return raw, true
		}
	}
	return nil, false
}

func (firstOwnsAll) BlobChanged(oci.Digest) {}

// noSwarms is for tests that pull no blobs.
type noSwarms struct{ mirror.Swarms }

// A pipeListener accepts the connections that its dial makes.
type pipeListener struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func (l *pipeListener) dial(ctx context.Context, _, address string) (net.Conn, error) {
	ours, theirs := net.Pipe()
	select {
	case l.conns <- theirs:
		return ours, nil
	case <-l.closed:
		return nil, fmt.Errorf("dial %s: %w", address, net.ErrClosed)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (l *pipeListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed:
		return nil, net.ErrClosed
	}
}

func (l *pipeListener) Close() error {
	l.once.Do(func() { close(l.closed) })
	return nil
}

func (l *pipeListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 80} }

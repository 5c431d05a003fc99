package slow

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/blobstoretest"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/badlink"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

const (
	mib  = 1 << 20
	repo = "library/app"
)

// options describe a farm. Its first node is the only server.
type options struct {
	nodes     int
	hub       hub.Config
	upload    int64         // limits.upload of every node
	oneEgress bool          // only the server reaches the upstream
	timeout   time.Duration // of the upstream; 0 means the default
	linkRate  int64         // bytes a second of the link of each node; 0 means no limit
}

// A farm is an upstream and some nodes in one synctest bubble. It is also the list of members that they all share.
type farm struct {
	options
	t        *testing.T
	hub      *hub.Hub
	hosts    []*host
	members  []member.Member
	view     *ring.View
	ports    map[string]*bufconn.Listener // by address
	impaired sync.Map                     // bool by id
	links    map[string]*badlink.Link     // by address
	blobs    byte                         // how many were made
}

// A host is a node and a client for it.
type host struct {
	store  *blobstore.Store
	engine *transfer.Engine
	client *http.Client
}

func inFarm(t *testing.T, o options, test func(f *farm)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Second) }) // slow connections notice late that they are closed
		f := &farm{options: o, t: t, ports: map[string]*bufconn.Listener{"hub.test:80": bufconn.Listen(64 << 10)}}
		o.hub.RegistryListener, o.hub.AuthListen, o.hub.CDNListen = tcpListener{f.ports["hub.test:80"]}, hub.Same, hub.Same
		o.hub.RegistryURL, o.hub.AuthURL, o.hub.CDNURL = "http://hub.test", "http://hub.test", "http://hub.test"
		f.hub = must(hub.Start(o.hub))
		t.Cleanup(func() { _ = f.hub.Close() })
		f.links = map[string]*badlink.Link{"hub.test:80": {}}
		for i := range o.nodes {
			id := fmt.Sprint("node", i)
			f.members = append(f.members, member.Member{ID: id, BootID: id, PeerAddr: id, Egress: i == 0 || !o.oneEgress})
			f.ports[id], f.links[id] = bufconn.Listen(64<<10), &badlink.Link{}
			f.links[id].Limit(o.linkRate)
		}
		f.view = ring.NewBuilder(64).Update(f.members)
		for _, m := range f.members {
			f.hosts = append(f.hosts, f.start(m))
		}
		time.Sleep(time.Minute) // the owners know all holders
		test(f)
	})
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// start wires a node as package node does, without gossip, trust and hosted content.
func (f *farm) start(self member.Member) *host {
	log, known := slog.New(slog.DiscardHandler), members{f, self.ID}
	store := must(blobstore.Open(blobstore.Default(f.t.TempDir()), log))
	p, t, e, c := peers.Default(), tracker.Default(), transfer.Default(), mirror.Default()
	p.Self, t.Self, e.Self = self, self, self
	p.Upload = f.upload
	p.Dial = func(ctx context.Context, address string) (net.Conn, error) { return f.dial(ctx, self.ID, address) }
	c.Server, c.PrefetchMin = self.ID == "node0", e.InlineMax
	u := c.Upstreams[oci.DockerHub]
	u.Client.URL, u.Client.Dial = "http://hub.test", func(ctx context.Context, _, address string) (net.Conn, error) {
		if !self.Egress {
			return nil, syscall.ENETUNREACH
		}
		return f.dial(ctx, self.ID, address)
	}
	if f.timeout > 0 {
		u.Client.Timeout = f.timeout
	}
	c.Upstreams[oci.DockerHub] = u

	network, upstreams := must(peers.New(p, peers.Options{}, log)), must(mirror.OpenUpstreams(c, store, log))
	owners := must(tracker.New(t, tracker.Parts{
		Peers: network, Store: store, Members: known, Rings: known, IsServer: func(id string) bool { return id == "node0" },
	}, log))
	engine := must(transfer.New(e, transfer.Parts{
		Store: store, Peers: network, Tracker: owners, Members: known, Upstream: upstreams, Connections: upstreams.Connections,
		SetImpaired: func(is bool) { time.AfterFunc(gossipDelay, func() { f.impaired.Store(self.ID, is) }) },
	}, log))
	joined := make(chan struct{})
	close(joined)
	m := mirror.New(c, mirror.Parts{
		Store: store, Upstreams: upstreams, Owners: owners, Swarms: engine, Joined: joined, HasEgress: func() bool { return self.Egress },
		Metrics: prometheus.NewRegistry(),
	}, log)
	peerServer := grpc.NewServer(append(network.ServerOptions(), grpc.WaitForHandlers(true))...)
	network.Register(peerServer)
	owners.Register(peerServer, m, engine)
	engine.RegisterService(peerServer)
	api := registryapi.NewServer(registryapi.Default(), must(registryapi.New(registryapi.Default(), m, log, nil)), log)
	port := bufconn.Listen(64 << 10)

	var group sync.WaitGroup
	for _, run := range []func(context.Context) error{engine.Run, owners.Run, store.Run} {
		group.Go(func() { _ = run(f.t.Context()) })
	}
	group.Go(func() { _ = peerServer.Serve(peers.Listener(f.ports[self.ID])) })
	group.Go(func() { _ = api.Serve(tcpListener{port}) })
	f.t.Cleanup(func() {
		_ = api.Close()
		m.Stop()
		peerServer.Stop()
		group.Wait()
		network.Close()
		upstreams.Close()
		_ = store.Close()
	})
	return &host{store: store, engine: engine, client: &http.Client{Transport: &http.Transport{
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return port.DialContext(ctx) }, DisableKeepAlives: true,
	}}}
}

// A tcpListener has the kind of address that HTTP servers expect.
type tcpListener struct{ net.Listener }

func (tcpListener) Addr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 80} }

// dial connects two hosts over their links.
func (f *farm) dial(ctx context.Context, from, to string) (net.Conn, error) {
	conn, err := f.ports[to].DialContext(ctx)
	if err != nil || f.linkRate == 0 {
		return conn, err
	}
	return badlink.Wrap(conn, f.links[from], f.links[to]), nil
}

// members are the members as one node sees them.
type members struct {
	f    *farm
	self string
}

func (m members) View() *ring.View { return m.f.view }

func (m members) Lookup(id string) (member.Member, bool) {
	i := slices.IndexFunc(m.f.members, func(one member.Member) bool { return one.ID == id })
	return m.all()[max(i, 0)], i >= 0
}

// gossipDelay is how long it takes until all nodes know that one is impaired.
const gossipDelay = 400 * time.Millisecond

func (m members) all() []member.Member {
	all := slices.Clone(m.f.members)
	for i := range all {
		is, _ := m.f.impaired.Load(all[i].ID)
		all[i].Impaired = is == true
	}
	return all
}

func (m members) Others() []member.Member {
	return slices.DeleteFunc(m.all(), func(one member.Member) bool { return one.ID == m.self })
}

func (members) OtherRings() []string           { return nil }
func (members) Snapshot() []byte               { return nil }
func (members) Merge([]byte)                   {}
func (members) ObserveRingHash(string, uint64) {}

// A layer is a blob at the upstream.
type layer struct {
	digest oci.Digest
	data   []byte
}

// addLayer adds a blob to the upstream that the node with the index owner owns. With -1, any node may own it.
func (f *farm) addLayer(size, owner int) layer {
	data := make([]byte, size)
	f.blobs++
	_, _ = rand.NewChaCha8([32]byte{f.blobs}).Read(data)
	isPlaced := func(d oci.Digest) bool { return owner < 0 || f.view.Owner(d) == f.members[owner].ID }
	d := must(blobstoretest.Tune(data, isPlaced))
	must(f.hub.PutBlob(repo, data))
	return layer{d, data}
}

// addImage adds an image with the tag 1 to the upstream, and returns its layers. See addLayer for owner.
func (f *farm) addImage(count, size, owner int) (layers []layer) {
	for range count {
		layers = append(layers, f.addLayer(size, owner))
	}
	f.addManifest(layers)
	return layers
}

// addManifest gives the tag 1 to an image with these layers.
func (f *farm) addManifest(layers []layer) {
	describe := func(l layer) oci.Descriptor {
		return oci.Descriptor{MediaType: "application/octet-stream", Digest: l.digest, Size: int64(len(l.data))}
	}
	var named []oci.Descriptor
	for _, l := range layers {
		named = append(named, describe(l))
	}
	manifest := map[string]any{"schemaVersion": 2, "mediaType": oci.MediaTypeOCIManifest, "config": describe(f.addLayer(10, -1)), "layers": named}
	must(f.hub.PutManifest(repo, "1", oci.MediaTypeOCIManifest, must(json.Marshal(manifest))))
}

// headerTimeout is how long containerd waits for the headers of a response.
const headerTimeout = 30 * time.Second

// A response is the answer of a node, read to its end.
type response struct {
	status  int
	body    []byte
	headers time.Duration // until they arrived
}

// ask sends a request for a path in the repository. byteRange is the Range header, or "".
func (h *host) ask(method, path, byteRange string) (response, error) {
	q := must(http.NewRequestWithContext(context.Background(), method, "http://localhost/v2/"+repo+"/"+path, nil))
	if byteRange != "" {
		q.Header.Set("Range", byteRange)
	}
	start := time.Now()
	r, err := h.client.Do(q)
	if err != nil {
		return response{}, err
	}
	defer func() { _ = r.Body.Close() }()
	got := response{status: r.StatusCode, headers: time.Since(start)}
	var body bytes.Buffer
	if method != http.MethodHead && r.ContentLength > 0 {
		body.Grow(int(r.ContentLength) + bytes.MinRead) // growing step by step would copy large layers many times
	}
	_, err = body.ReadFrom(r.Body)
	got.body = body.Bytes()
	return got, err
}

// get reads the bytes [from, to) of a layer, and returns an error unless they are right and the headers came in time.
func (h *host) get(l layer, from, to int) error {
	byteRange := ""
	if to-from < len(l.data) {
		byteRange = fmt.Sprintf("bytes=%d-%d", from, to-1)
	}
	r, err := h.ask(http.MethodGet, "blobs/"+l.digest.String(), byteRange)
	if err != nil {
		return fmt.Errorf("GET %.19s %s: status %d, %d bytes, then: %w", l.digest, byteRange, r.status, len(r.body), err)
	}
	if !bytes.Equal(r.body, l.data[from:to]) || r.headers > headerTimeout {
		return fmt.Errorf("GET %.19s %s: status %d after %v, %d bytes", l.digest, byteRange, r.status, r.headers, len(r.body))
	}
	return nil
}

// pull gets the manifest of the tag 1, and then the layers in order, so many at once.
func (h *host) pull(layers []layer, atOnce int) error {
	r, err := h.ask(http.MethodGet, "manifests/1", "")
	if err != nil {
		return err
	}
	if r.status != http.StatusOK {
		return fmt.Errorf("GET of the manifest: status %d", r.status)
	}
	var group errgroup.Group
	group.SetLimit(atOnce)
	for _, l := range layers {
		group.Go(func() error { return h.get(l, 0, len(l.data)) })
	}
	return group.Wait()
}

// onAll calls do for all hosts at once, and returns the virtual time that this took.
func (f *farm) onAll(hosts []*host, do func(*host) error) time.Duration {
	start := time.Now()
	var group sync.WaitGroup
	for i, h := range hosts {
		group.Go(func() {
			if err := do(h); err != nil {
				f.t.Errorf("host %d after %v: %v", i, time.Since(start), err)
			}
		})
	}
	group.Wait()
	return time.Since(start)
}

// checkCopies reports an error when the upstream has sent more than most copies of size bytes.
func (f *farm) checkCopies(size int, most float64) {
	f.t.Helper()
	if copies := float64(f.hub.Stats().BlobBytes) / float64(size); copies > most {
		f.t.Errorf("the upstream sent %.3f copies; want at most %v", copies, most)
	}
}

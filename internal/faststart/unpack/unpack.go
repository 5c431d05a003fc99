// Package unpack converts layers into mountable file system images, once per farm (ADR 37).
//
// Start with [Unpacker.Find], which queries the server responsible for a layer. If no server has the unpacked layer,
// the responsible server creates it in the background with [Convert], and replies without waiting. The result is a
// cached blob and a record that describes it. If either is evicted, the next query recreates both. Callers must check
// that the client may read the layer.
//
// An [Unpacker] is safe for concurrent use.
package unpack

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	unpackpb "github.com/pullonce/pullonce/proto/unpack"
	"github.com/pullonce/pullonce/ring"
)

const (
	// queryTimeout is the timeout for querying one server. It is short because the query delays a pull.
	queryTimeout    = 2 * time.Second
	manifestTimeout = 10 * time.Second
	// maxServersTried is how many servers a node tries, one after another, before its query fails.
	maxServersTried = 2
	// maxQueued limits the layers queued on one node. Excess layers are dropped until a later query requeues them.
	maxQueued = 1024
)

// Deps holds the dependencies of an Unpacker. All are required.
type Deps struct {
	Self  member.Member
	Store *blobstore.Store
	// TempDir is the directory for file system images that are being written.
	TempDir string
	// Members returns a new slice of the members for which keep returns true. This node is also a candidate.
	Members func(keep func(*member.Member) bool) []member.Member
	// Lost returns the IDs of the members that are not responding.
	Lost func() []string
	Conn func(address string) (grpc.ClientConnInterface, error)
	// Manifest returns the manifest with digest d from repo.
	Manifest func(ctx context.Context, repo oci.Repository, d oci.Digest) (mediaType string, raw []byte, err error)
	// Fetch downloads a blob from repo and blocks until it is in the store.
	Fetch func(ctx context.Context, repo oci.Repository, blob oci.Descriptor) error
	// Announce tells the farm that the store has a new blob.
	Announce func(oci.Digest)
	Metrics  prometheus.Registerer
}

// A source identifies a layer and a repository to fetch it from.
type source struct {
	repo   oci.Repository
	digest oci.Digest
	size   int64
}

// An Unpacker finds unpacked layers. On a server it also creates them.
type Unpacker struct {
	deps     Deps
	worker   *worker
	expected chan source    // layers queued by Expect
	pushed   chan oci.Image // images queued by Pushed
}

// New returns an Unpacker, and registers its metrics. The caller must call Run.
func New(deps Deps, log *slog.Logger) *Unpacker {
	return &Unpacker{
		deps:     deps,
		worker:   newWorker(deps, log),
		expected: make(chan source, maxQueued),
		pushed:   make(chan oci.Image, maxQueued),
	}
}

// Run unpacks layers until ctx is done, and returns nil.
func (u *Unpacker) Run(ctx context.Context) error {
	var tasks sync.WaitGroup
	defer tasks.Wait()
	if u.deps.Self.Server {
		tasks.Go(func() { u.worker.run(ctx) })
	}

	for {
		select {
		case <-ctx.Done():
			return nil
		case s := <-u.expected:
			_, _ = u.find(ctx, s) // on error, the first pull of the layer queries again
		case image := <-u.pushed:
			u.expectManifest(ctx, image)
		}
	}
}

// isWanted reports whether any host of the farm mounts unpacked layers.
func (u *Unpacker) isWanted() bool {
	return len(u.deps.Members(func(m *member.Member) bool { return m.FastStart && m.Alive() })) > 0
}

// Pushed asks the servers to unpack a pushed image's layers, if any host uses fast start. It does not block. image must
// have a digest.
func (u *Unpacker) Pushed(image oci.Image) {
	if !u.isWanted() {
		return
	}
	select {
	case u.pushed <- image:
	default:
	}
}

// expectManifest reads the manifest of image and calls Expect for its layers. It ignores errors.
func (u *Unpacker) expectManifest(ctx context.Context, image oci.Image) {
	ctx, cancel := context.WithTimeout(ctx, manifestTimeout)
	defer cancel()
	mediaType, raw, err := u.deps.Manifest(ctx, image.Repository, image.Digest)
	if err != nil {
		return
	}
	if m, err := oci.ParseManifest(mediaType, raw); err == nil {
		u.Expect(image.Repository, m.Layers)
	}
}

// Expect asks the servers to unpack layers in advance, if any host uses fast start. It skips blobs that are not layers,
// and does not block.
func (u *Unpacker) Expect(repo oci.Repository, blobs []oci.Descriptor) {
	if !u.isWanted() {
		return
	}

	for _, blob := range blobs {
		if !oci.IsLayerType(blob.MediaType) {
			continue
		}
		select {
		case u.expected <- source{repo, blob.Digest, blob.Size}:
		default:
		}
	}
}

// Find returns the unpacked form of a layer. size is the original layer's size in bytes. The caller must have checked
// that repo has the layer. Find never waits for unpacking: it returns oci.ErrNotFound if there is no unpacked form yet,
// and oci.ErrUnavailable if the query fails.
func (u *Unpacker) Find(
	ctx context.Context, repo oci.Repository, layer oci.Digest, size int64,
) (p2pengineapi.Layer, error) {
	reply, err := u.find(ctx, source{repo, layer, size})
	if err != nil {
		return p2pengineapi.Layer{}, fmt.Errorf("%w: find the unpacked layer: %w", oci.ErrUnavailable, err)
	}
	if reply.GetDigest() == "" {
		return p2pengineapi.Layer{}, fmt.Errorf("%w: no server has unpacked the layer", oci.ErrNotFound)
	}

	d, digestErr := oci.ParseDigest(reply.GetDigest())
	diffID, diffErr := oci.ParseDigest(reply.GetDiffId())
	found := p2pengineapi.Layer{
		Digest:       d,
		Size:         reply.GetSize(),
		DiffID:       diffID,
		Whiteouts:    reply.GetWhiteouts(),
		ImplicitDirs: reply.GetImplicitDirs(),
	}
	return found, errors.Join(digestErr, diffErr)
}

// find queries the server that is responsible for a layer, and fails over to the next one.
func (u *Unpacker) find(ctx context.Context, s source) (reply *unpackpb.FindReply, err error) {
	q := &unpackpb.FindRequest{Upstream: s.repo.Upstream, Path: s.repo.Path, Digest: s.digest.String(), Size: s.size}
	servers := u.serversFor(s.digest)
	err = errors.New("no server is running")
	for _, server := range servers[:min(len(servers), maxServersTried)] {
		if reply, err = u.query(ctx, server, q); err == nil {
			break
		}
	}
	return reply, err
}

// serversFor returns the available servers in rendezvous hash order for a layer. The first server is responsible for
// unpacking it. The hash ring that assigns downloads is unsuitable here, because it would reassign layers whenever an
// agent joins.
func (u *Unpacker) serversFor(layer oci.Digest) []member.Member {
	lost := u.deps.Lost()
	servers := u.deps.Members(func(m *member.Member) bool {
		return m.Server && m.Alive() && !slices.Contains(lost, m.ID)
	})

	// Use impaired servers only as a last resort.
	healthy := slices.DeleteFunc(slices.Clone(servers), func(m member.Member) bool { return m.Impaired })
	if len(healthy) > 0 {
		servers = healthy
	}

	key := ring.KeyOf(layer.String())
	slices.SortFunc(servers, func(a, b member.Member) int { return key.Compare(a.ID, b.ID) })
	return servers
}

func (u *Unpacker) query(
	ctx context.Context, server member.Member, q *unpackpb.FindRequest,
) (*unpackpb.FindReply, error) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()

	if server.ID == u.deps.Self.ID {
		return service{u: u}.Find(ctx, q)
	}

	conn, err := u.deps.Conn(server.PeerAddr)
	if err != nil {
		return nil, err
	}
	return unpackpb.NewUnpackClient(conn).Find(ctx, q)
}

// Register registers the Unpack service with the peer listener's gRPC server.
func (u *Unpacker) Register(s grpc.ServiceRegistrar) { unpackpb.RegisterUnpackServer(s, service{u: u}) }

type service struct {
	unpackpb.UnimplementedUnpackServer
	u *Unpacker
}

// Find looks up a layer on this server, and then on the other servers. If no server has queued, unpacked or rejected
// the layer, Find queues it on this server.
func (s service) Find(ctx context.Context, q *unpackpb.FindRequest) (*unpackpb.FindReply, error) {
	repo, repoErr := oci.ParseRepository(q.GetUpstream(), q.GetPath())
	layer, digestErr := oci.ParseDigest(q.GetDigest())
	if err := errors.Join(repoErr, digestErr); err != nil {
		return nil, err
	}

	reply := s.u.worker.lookUp(layer)
	if reply.GetKnown() || q.GetOnlyHere() {
		return reply, nil
	}
	if found := s.queryOthers(ctx, layer, q); found != nil {
		return found, nil
	}

	s.u.worker.enqueue(source{repo, layer, q.GetSize()})
	return reply, nil
}

// queryOthers queries all servers in parallel. It returns the first reply that has Known set, or nil if there is none.
func (s service) queryOthers(
	ctx context.Context, layer oci.Digest, q *unpackpb.FindRequest,
) (found *unpackpb.FindReply) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout/2) // leave time to reply before the caller times out
	defer cancel()

	q = &unpackpb.FindRequest{Upstream: q.GetUpstream(), Path: q.GetPath(), Digest: q.GetDigest(), OnlyHere: true}
	var calls sync.WaitGroup
	var first sync.Once
	for _, server := range s.u.serversFor(layer) {
		calls.Go(func() {
			if reply, _ := s.u.query(ctx, server, q); reply.GetKnown() {
				first.Do(func() { found = reply })
				cancel()
			}
		})
	}

	calls.Wait()
	return found
}

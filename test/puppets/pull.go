package puppets

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"math/rand/v2"
	"sync"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/oci"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	repository = "library/puppets"
	// maxConcurrentCalls limits how many puppets contact the blob's owner concurrently. Without a limit, their TLS
	// handshakes would saturate this process's CPU and time out.
	maxConcurrentCalls = 64
)

// A pull simulates all puppets downloading one uncached blob. The owner accepts a few puppets as its children and
// delegates the other puppets to those children. Once the owner has sent a piece to any child, all puppets are assumed
// to have it.
//
// Puppets do not exchange bitmaps with the owner or request pieces, because that traffic does not grow with the farm
// size.
type pull struct {
	digest   oci.Digest
	size     int64
	owner    member.Member
	ringHash uint64

	mu        sync.Mutex
	scattered map[int32]bool
	bytes     int64
	complete  chan struct{} // closed when the owner has scattered every piece
}

// PreparePull adds a random blob of the given size to the upstream, with a digest that the ring assigns to owner. The
// returned function makes all puppets pull the blob and waits until they have announced it.
func (f *Farm) PreparePull(
	ctx context.Context, owner *procfarm.Node, upstream *hub.Hub, size int64,
) (func(context.Context) error, error) {
	status, err := owner.Status(ctx)
	if err != nil {
		return nil, err
	}
	if status.Ring.OwnedPartitions == 0 {
		return nil, fmt.Errorf("node %s owns no ring partitions", owner.HostName)
	}

	known, err := owner.Admin().Members(ctx, statusTimeout)
	if err != nil {
		return nil, err
	}
	view := ring.NewBuilder(status.Ring.Partitions).Update(known.Members)
	p := &pull{
		size:      size,
		owner:     member.Member{ID: status.ID, PeerAddr: status.Addresses.Peer},
		ringHash:  view.Hash(),
		scattered: map[int32]bool{},
		complete:  make(chan struct{}),
	}

	var blob []byte
	blob, p.digest = randomBlob(size, func(d oci.Digest) bool { return view.Owner(d) == status.ID })
	if _, err := upstream.PutBlob(repository, blob); err != nil {
		return nil, err
	}

	return func(ctx context.Context) error {
		f.Crowd.pull.Store(p)
		return p.run(ctx, f.Crowd.all())
	}, nil
}

// randomBlob returns a random blob and its digest. It varies the last eight bytes until accept returns true for the
// digest.
func randomBlob(size int64, accept func(oci.Digest) bool) ([]byte, oci.Digest) {
	blob := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{}).Read(blob) // never fails
	prefix, suffix := blob[:size-8], blob[size-8:]
	prefixHash := sha256.New()
	prefixHash.Write(prefix)

	for {
		binary.BigEndian.PutUint64(suffix, rand.Uint64())
		whole, _ := prefixHash.(hash.Cloner).Clone() // SHA-256 can be cloned
		whole.Write(suffix)
		if d, _ := oci.ParseDigest(fmt.Sprintf("sha256:%x", whole.Sum(nil))); accept(d) {
			return blob, d
		}
	}
}

func (p *pull) run(ctx context.Context, puppets []*puppet) error {
	ctx, stop := context.WithCancel(ctx)
	children, ctx := errgroup.WithContext(ctx)

	err := p.each(ctx, puppets, func(me *puppet, conn *peers.Conn) error { return p.register(ctx, me, conn, children) })
	if err == nil {
		select {
		case <-p.complete:
		case <-ctx.Done():
		}
		err = p.each(ctx, puppets, func(me *puppet, conn *peers.Conn) error { return p.announce(ctx, me, conn) })
	}

	stop()
	return errors.Join(children.Wait(), err)
}

// each runs the callback concurrently for every puppet, passing the puppet's connection to the owner.
func (p *pull) each(ctx context.Context, puppets []*puppet, call func(*puppet, *peers.Conn) error) error {
	calls, ctx := errgroup.WithContext(ctx)
	calls.SetLimit(maxConcurrentCalls)
	for _, me := range puppets {
		calls.Go(func() error {
			conn, err := me.conn(p.owner.PeerAddr)
			if err != nil || ctx.Err() != nil {
				return err
			}
			return call(me, conn)
		})
	}
	return calls.Wait()
}

// register registers a puppet with the owner and waits for the owner to accept or delegate it. For an accepted puppet,
// a goroutine in the given errgroup reads the remaining replies.
func (p *pull) register(ctx context.Context, me *puppet, conn *peers.Conn, children *errgroup.Group) error {
	if _, err := peerspb.NewPeersClient(conn).Ping(ctx, &peerspb.PingRequest{}, grpc.WaitForReady(true)); err != nil {
		return fmt.Errorf("ping blob owner: %w", err)
	}

	stream, err := transferpb.NewTransferClient(conn).Register(ctx)
	if err != nil {
		return err
	}
	// If Send fails, Recv returns the cause.
	_ = stream.Send(&transferpb.RegisterRequest{
		Digest:     p.digest.String(),
		Upstream:   "docker.io",
		Repository: repository,
		Size:       p.size,
		Node:       &transferpb.Node{Id: me.ID, Address: me.PeerAddr},
		RingHash:   p.ringHash,
	})

	for {
		reply, err := receive(stream)
		switch {
		case err != nil:
			return err
		case reply.GetDelegated():
			_, _ = stream.Recv() // wait for the stream to close
			return nil
		case reply.GetList() != nil:
			children.Go(func() error { return p.follow(ctx, stream) })
			return nil
		}
	}
}

// receive returns the owner's next reply. It converts error replies and redirects to another owner into errors.
func receive(stream transferpb.Transfer_RegisterClient) (*transferpb.RegisterReply, error) {
	reply, err := stream.Recv()
	switch {
	case err != nil:
		return nil, fmt.Errorf("register with blob owner: %w", err)
	case reply.GetError() != nil:
		return nil, fmt.Errorf("blob owner returned an error: %s", reply.GetError().GetText())
	case reply.GetRedirect() != "" && !reply.GetDelegated():
		return nil, fmt.Errorf("unexpected redirect from blob owner to %s", reply.GetRedirect())
	}
	return reply, nil
}

// follow reads midstates and heartbeats from a child's stream until ctx is done. It notifies the owner once the blob is
// complete.
func (p *pull) follow(ctx context.Context, stream transferpb.Transfer_RegisterClient) error {
	complete := sync.OnceFunc(func() { _ = stream.Send(&transferpb.RegisterRequest{Complete: true}) })
	for {
		_, err := receive(stream)
		select {
		case <-p.complete:
			if err != nil {
				return nil
			}
			complete()
		case <-ctx.Done():
			return nil
		default:
			if err != nil {
				return err
			}
		}
	}
}

func (p *pull) announce(ctx context.Context, me *puppet, conn *peers.Conn) error {
	req := &trackerpb.AnnounceRequest{
		Node:     me.ID,
		Boot:     me.BootID,
		RingHash: p.ringHash,
		Digests:  []string{p.digest.String()},
	}
	_, err := trackerpb.NewTrackerClient(conn).Announce(ctx, req, grpc.WaitForReady(true))
	return err
}

type transferService struct {
	transferpb.UnimplementedTransferServer
	c *Crowd
}

func (s transferService) Scatter(_ context.Context, req *transferpb.ScatterRequest) (*transferpb.ScatterReply, error) {
	p := s.c.pull.Load()
	p.mu.Lock()
	defer p.mu.Unlock()

	if !p.scattered[req.GetPiece()] {
		p.scattered[req.GetPiece()] = true
		p.bytes += int64(len(req.GetData()))
		if p.bytes == p.size {
			close(p.complete)
		}
	}
	return &transferpb.ScatterReply{Accepted: true}, nil
}

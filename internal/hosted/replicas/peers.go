package replicas

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/farm/bulk"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/oci"
	replicaspb "github.com/pullonce/pullonce/proto/replicas"
)

const (
	// maxDigests is the maximum number of digests per query to a server or the catalog.
	maxDigests = 1000
	// maxSending limits how many large blobs this server sends concurrently, which bounds the receivers' memory use.
	maxSending = 16

	listTimeout   = 5 * time.Second  // for each message of an inventory
	stallTimeout  = 10 * time.Second // for any other message
	commitTimeout = time.Minute      // for syncing a blob after its last byte
)

var errStalled = errors.New("the server is not responding")

// peers is the RPC client for other servers.
type peers struct {
	conn      func(address string) (grpc.ClientConnInterface, error)
	reachable func(context.Context, member.Member) bool
	sending   chan struct{} // semaphore of size maxSending
	buffers   bulk.Pool
}

// A call is an RPC in progress. Each step of the call can have a separate timeout.
type call struct {
	replicaspb.ReplicasClient
	cancel context.CancelCauseFunc
}

// within runs step and cancels the call if step exceeds timeout.
func (c call) within(timeout time.Duration, step func() error) error {
	timer := time.AfterFunc(timeout, func() { c.cancel(errStalled) })
	defer timer.Stop()
	return step()
}

func (p *peers) do(ctx context.Context, to member.Member, rpc func(context.Context, call) error) error {
	if to.PeerAddr == "" {
		return fmt.Errorf("server %s has no known address", cmp.Or(to.Name, to.ID))
	}

	conn, err := p.conn(to.PeerAddr)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	if err := rpc(ctx, call{replicaspb.NewReplicasClient(peerid.Bind(conn, to.ID)), cancel}); err != nil {
		return fmt.Errorf("server %s: %w", cmp.Or(to.Name, to.ID), cmp.Or(context.Cause(ctx), err))
	}
	return nil
}

// retryAfterRestart calls f, and retries once if f fails with Unavailable although the server is reachable. The first
// call after a server restart can fail in this way.
func (p *peers) retryAfterRestart(ctx context.Context, to member.Member, f func() error) error {
	err := f()
	if status.Code(err) == codes.Unavailable && p.reachable(ctx, to) {
		return f()
	}
	return err
}

// list fetches a server's inventory. It skips the transfer and returns the given inventory if that version is still
// current.
func (p *peers) list(ctx context.Context, from member.Member, known inventory) (inventory, error) {
	var latest inventory
	err := p.do(ctx, from, func(ctx context.Context, c call) error {
		var stream grpc.ServerStreamingClient[replicaspb.ListReply]
		err := c.within(listTimeout, func() (err error) {
			stream, err = c.List(ctx, &replicaspb.ListRequest{Version: known.version})
			return err
		})

		for err == nil {
			reply := &replicaspb.ListReply{}
			err = c.within(listTimeout, func() error { return stream.RecvMsg(reply) })
			latest.version = cmp.Or(reply.GetVersion(), latest.version)
			latest.keys = append(latest.keys, reply.GetKeys()...)
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	})

	if latest.version == 0 {
		return known, err
	}

	slices.Sort(latest.keys)
	return latest, err
}

// keep asks a server to mark blobs as hosted and recently used, and reports which of the blobs the server has. It
// accepts at most maxDigests digests.
func (p *peers) keep(ctx context.Context, on member.Member, digests []oci.Digest) ([]bool, error) {
	var reply *replicaspb.KeepReply
	err := p.do(ctx, on, func(ctx context.Context, c call) error {
		return c.within(stallTimeout, func() (err error) {
			reply, err = c.Keep(ctx, &replicaspb.KeepRequest{Digests: oci.Strings(digests)})
			return err
		})
	})

	if err == nil && len(reply.GetKept()) != len(digests) {
		err = fmt.Errorf("server %s returned %d results for %d blobs",
			cmp.Or(on.Name, on.ID), len(reply.GetKept()), len(digests))
	}
	return reply.GetKept(), err
}

// keepOne is like keep for a single blob. It returns oci.ErrNotFound if the server does not have the blob.
func (p *peers) keepOne(ctx context.Context, on member.Member, d oci.Digest) error {
	return p.retryAfterRestart(ctx, on, func() error {
		kept, err := p.keep(ctx, on, []oci.Digest{d})
		if err == nil && !kept[0] {
			return fmt.Errorf("server %s: %w", cmp.Or(on.Name, on.ID), oci.ErrNotFound)
		}
		return err
	})
}

// send copies the local blob d to another server. For isFresh, see blobSource.
func (p *peers) send(ctx context.Context, to member.Member, d oci.Digest, isFresh bool, local *localBlobs) error {
	return p.retryAfterRestart(ctx, to, func() error {
		return local.read(d, isFresh, func(head *replicaspb.Part_Head, from source) error {
			if head.GetSize() > partBytes { // small blobs, such as manifests, skip the queue
				select {
				case p.sending <- struct{}{}:
					defer func() { <-p.sending }()
				case <-ctx.Done():
					return context.Cause(ctx)
				}
			}

			return p.store(ctx, to, head, from)
		})
	})
}

// store sends a blob to a server, and returns when the server has it on disk.
func (p *peers) store(ctx context.Context, to member.Member, head *replicaspb.Part_Head, from source) error {
	return p.do(ctx, to, func(ctx context.Context, c call) error {
		var stream grpc.ClientStreamingClient[replicaspb.Part, replicaspb.StoreReply]
		err := c.within(stallTimeout, func() (err error) {
			stream, err = c.Store(ctx)
			return err
		})
		if err != nil {
			return err
		}

		send := func(m any) error { return c.within(stallTimeout, func() error { return stream.SendMsg(m) }) }
		err = sendParts(ctx, send, &p.buffers, head, from)
		if err != nil && err != io.EOF { // an unwrapped io.EOF from gRPC means the server responded early
			return err
		}

		return c.within(commitTimeout, func() error {
			_, err := stream.CloseAndRecv()
			return err
		})
	})
}

// fetch downloads blob d from a server at the rate that limiter allows, and returns its size in bytes.
func (p *peers) fetch(
	ctx context.Context, from member.Member, d oci.Digest, local *localBlobs, limiter *rate.Limiter,
) (int64, error) {
	var size int64
	err := p.do(ctx, from, func(ctx context.Context, c call) error {
		var stream grpc.ServerStreamingClient[replicaspb.Part]
		err := c.within(stallTimeout, func() (err error) {
			stream, err = c.Fetch(ctx, &replicaspb.FetchRequest{Digest: d.String()})
			return err
		})
		if err != nil {
			return err
		}

		return local.receive(ctx, func(m any) error {
			err := c.within(stallTimeout, func() error { return stream.RecvMsg(m) })
			part, hasData := m.(*bulk.Message)
			if err != nil || !hasData {
				return err
			}

			size += int64(part.Data.Len())
			return limiter.WaitN(ctx, part.Data.Len())
		})
	})
	if err != nil {
		return 0, err
	}

	return size, local.keep(d) // verify that the server sent the requested blob
}

package testfarm_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	"github.com/pullonce/pullonce/transfer"
)

// wanted describes a blob as a client with a Range request does.
func wanted(d oci.Digest) transfer.Want {
	return transfer.Want{Repository: oci.Repository{Upstream: oci.DockerHub, Path: "library/app"}, Digest: d}
}

// block reads one block of a blob through the transfer engine.
func (h *realNode) block(ctx context.Context, d oci.Digest, size, off int64) ([]byte, error) {
	<-h.Started()
	ctx, cancel := context.WithTimeout(ctx, 3*time.Minute)
	defer cancel()
	data, _, err := h.Block(ctx, wanted(d), size, off, min(transfer.BlockSize, size-off))
	return data, err
}

// unreachable returns a member that refuses connections.
func unreachable(id string) member.Member {
	return member.Member{ID: id, BootID: "boot", PeerAddr: "127.0.0.1:1"}
}

// dataWithSuccessor returns data whose digest belongs to owner in a ring of three, and to successor when owner is lost.
func dataWithSuccessor(t *testing.T, owner, other, successor string, n int) ([]byte, oci.Digest) {
	t.Helper()
	view := directoryOf(other, member.Member{ID: owner}, member.Member{ID: successor}).view
	for seed := range uint64(1000) {
		data := randomBytes(1700+seed, n)
		d := oci.FromBytes(oci.SHA256, data)
		if view.Owner(d) == owner && view.OwnerWithout(d, owner) == successor {
			return data, d
		}
	}
	t.Fatalf("%s owns nothing", owner)
	return nil, oci.Digest{}
}

// noUpstream is an upstream that cannot be reached.
type noUpstream struct{}

func (noUpstream) Blob(context.Context, transfer.Reader, oci.Digest, int64, int64) (transfer.Body, error) {
	return transfer.Body{}, oci.ErrUnavailable
}

func (noUpstream) MeasureBlob(context.Context, transfer.Reader, oci.Digest, int64) (int64, error) {
	return 0, oci.ErrUnavailable
}

// A hangingUpstream never answers a GET request.
type hangingUpstream struct {
	*memoryUpstream
	entered chan struct{}
	reading atomic.Int64
}

func (h *hangingUpstream) Blob(ctx context.Context, _ transfer.Reader, _ oci.Digest, _, _ int64) (transfer.Body, error) {
	h.reading.Add(1)
	defer h.reading.Add(-1)
	h.entered <- struct{}{}
	<-ctx.Done()
	return transfer.Body{}, oci.ErrUnavailable
}

// A countingNode is a member without blobs. It counts the requests for blobs that it could have.
type countingNode struct {
	trackerpb.UnimplementedTrackerServer

	id       string
	holdings atomic.Int64
}

// listen starts the peer server of the node.
func (c *countingNode) listen(lab *lab) member.Member {
	return member.Member{ID: c.id, BootID: "boot", PeerAddr: lab.serveFake(c)}
}

func (c *countingNode) name() string { return c.id }

func (c *countingNode) Locate(context.Context, *trackerpb.LocateRequest) (*trackerpb.LocateReply, error) {
	c.holdings.Add(1)
	return &trackerpb.LocateReply{}, nil
}

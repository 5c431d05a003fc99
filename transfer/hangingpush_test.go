package transfer

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
)

// A pushSink answers no push.
type pushSink struct {
	transferpb.UnimplementedTransferServer
}

func (pushSink) Push(ctx context.Context, _ *transferpb.PushRequest) (*transferpb.PushReply, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// Mallory registers again and again, and leaves each time with pushes that it never answers.
func TestPushesThatAMemberNeverAnswersLeaveRoomForOthers(t *testing.T) {
	for name, blobs := range map[string][]int{"memory of the node": {1, 2, 3, 4, 5}, "slots of the blob": {0, 0, 0}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newTestFarm(t)
				f.hostile = map[string]transferpb.TransferServer{"mallory": pushSink{}}
				all := f.nodes("a", "b", "mallory")
				a, b := all[0], all[1]
				keep := func(i int) ([]byte, oci.Digest) {
					data, _ := f.ownedBy(a.known.View(), "a", 9*mib, fmt.Sprint(i))
					return data, a.keep(t, data)
				}
				data, wanted := keep(0)
				for _, i := range blobs {
					_, d := keep(i)
					all[2].registerBriefly(t, "a", d)
				}
				b.mustGet(t, wanted, data)
				if sent := f.up.sent.Load(); sent > 0 {
					t.Errorf("the upstream has sent %d bytes; want all from the holder", sent)
				}
			})
		})
	}
}

// registerBriefly registers n for a blob until the owner has begun to push. With two streams, the owner does not wait for piece 0.
func (n *testNode) registerBriefly(t *testing.T, owner string, d oci.Digest) {
	t.Helper()
	conn, err := n.network.Conn(owner)
	if err != nil {
		t.Fatal(err)
	}
	ctx, leave := context.WithCancel(t.Context())
	for range 2 {
		stream, err := transferpb.NewTransferClient(conn).Register(ctx)
		if err == nil {
			err = stream.Send(&transferpb.RegisterRequest{
				Digest: d.String(), Upstream: testRepo.Upstream, Repository: testRepo.Path, Neighbours: 1, Node: encodeNode(n.cfg.Self),
			})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(time.Second / 5)
	leave()
	synctest.Wait()
}

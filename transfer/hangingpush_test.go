package transfer

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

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

// Mallory registers for many blobs, and leaves each time with pushes that it never answers.
func TestPushesThatAMemberNeverAnswersLeaveMemoryForOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newMalloryFarm(t)
		f.hostile = map[string]transferpb.TransferServer{"mallory": pushSink{}}
		all := f.nodes("a", "b", "mallory")
		a, b := all[0], all[1]
		conn, err := all[2].network.Conn("a")
		if err != nil {
			t.Fatal(err)
		}
		for i := range 5 {
			data, d := f.ownedBy(a.known.View(), "a", pushSlots*mib, fmt.Sprint(i))
			a.keep(t, data)
			ctx, leave := context.WithCancel(t.Context())
			stream, err := transferpb.NewTransferClient(conn).Register(ctx)
			if err == nil {
				err = stream.Send(&transferpb.RegisterRequest{
					Digest: d.String(), Upstream: testRepo.Upstream, Repository: testRepo.Path, Node: &transferpb.Node{Id: "mallory", Address: "mallory"},
				})
			}
			if err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Second / 5) // the pushes begin
			leave()
		}
		data, d := f.ownedBy(a.known.View(), "a", 3*mib, "wanted")
		a.keep(t, data)
		b.mustGet(t, d, data)
		if sent := f.up.sent.Load(); sent > 0 {
			t.Errorf("the upstream has sent %d bytes; want all from the holder", sent)
		}
	})
}

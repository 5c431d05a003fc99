package farmtest

import (
	"context"
	"errors"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	relaypb "github.com/pullonce/pullonce/proto/relay"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An upload that has begun before the farm had users must not end after that (P12).
func TestAnAgentCannotFinishAnUploadAfterTheFirstUser(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server, evil := f.Nodes[0], []byte("evil")
		testfarm.HostedAt(t, server, "app").Small(5603, "latest")
		stream, err := server.DialAs(f.Attacker()).Relay.Pass(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_ = stream.Send(&relaypb.PassRequest{Head: &relaypb.PassRequest_Head{
			Method:        http.MethodPost,
			Host:          "localhost",
			ContentLength: int64(len(evil)),
			Uri:           []byte("/v2/farm.internal/app/blobs/uploads/?digest=" + testfarm.Sum256(evil).String()),
		}})
		_ = stream.Send(&relaypb.PassRequest{Data: evil[:1]})
		f.Eventually("the upload", func() bool { return server.MustStatus().Hosted.Uploads > 0 })
		testfarm.SetUser(t, f, server, "alice", "a")
		_ = stream.Send(&relaypb.PassRequest{Data: evil[1:]})
		if reply, err := stream.CloseAndRecv(); reply.GetStatus() != http.StatusUnauthorized {
			t.Errorf("the end of an anonymous upload = %d, %v; want 401", reply.GetStatus(), err)
		}
	})
}

// A blockade stops the connections that one node opens to the peer ports of others. False addresses in gossip have the
// same effect.
type blockade struct {
	hostnet.Network

	mu      sync.Mutex
	blocked func(address string) bool
	open    map[net.Conn]string
}

func (b *blockade) Dial(ctx context.Context, network, address string, control hostnet.Control) (net.Conn, error) {
	c, err := b.Network.Dial(ctx, network, address, control)
	if err != nil || !strings.HasSuffix(address, ":5947") {
		return c, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.blocked != nil && b.blocked(address) {
		_ = c.Close()
		return nil, errors.New("blocked by the test")
	}
	b.open[c] = address
	return c, nil
}

func (b *blockade) set(blocked func(address string) bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.blocked = blocked
	for c, address := range b.open {
		if blocked != nil && blocked(address) {
			_ = c.Close()
		}
	}
}

// A server that has missed the first user must not pass an anonymous change on to the leader (P12).
func TestAnAgentCannotUseAServerThatHasMissedTheFirstUser(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		var blockades [3]blockade
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		for i, n := range f.Nodes {
			n.WrapNetwork = func(host hostnet.Network) hostnet.Network {
				blockades[i] = blockade{Network: host, open: map[net.Conn]string{}}
				return &blockades[i]
			}
			n.Restart()
		}
		f.SettleCatalog(f.Nodes...)
		leader := f.Nodes[0].Leader()
		behind := f.Others(leader)[0]
		app := testfarm.HostedAt(t, behind, "app")
		d := app.Small(5604, "latest").Digest
		thief, address := behind.DialAs(f.Attacker()), behind.MustStatus().Addresses.Peer

		var own *blockade
		for i, n := range f.Nodes {
			if n == behind {
				own = &blockades[i]
				own.set(func(string) bool { return true })
			} else {
				blockades[i].set(func(to string) bool { return to == address })
			}
		}
		testfarm.SetUser(t, f, leader, "alice", "a")

		status := make(chan int)
		go func() {
			status <- testfarm.PassOn(t.Context(), thief, "", http.MethodDelete, "/v2/"+app.Name+"/manifests/latest",
				nil)
		}()
		time.Sleep(time.Second) // the server checks the rights, and waits for the leader
		own.set(nil)
		if got := <-status; got != http.StatusUnauthorized && got != http.StatusServiceUnavailable {
			t.Errorf("an anonymous DELETE = %d; want 401 or 503", got)
		}
		if tag := app.At(leader).Resolved("latest"); tag != d.String() {
			t.Errorf("after the attack latest is %q; want %s", tag, d)
		}
	})
}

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

// An anonymous upload must fail if the farm's first user is added while the upload is in progress (P12).
func TestAnonymousUploadFailsAfterUserAdded(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		server := f.Nodes[0]
		evil := []byte("evil")
		testfarm.HostedAt(t, server, "app").PushSmallImage(5603, "latest")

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
		f.Eventually("the upload to start", func() bool { return server.MustStatus().Hosted.Uploads > 0 })

		testfarm.SetUser(t, f, server, "alice", "a")
		_ = stream.Send(&relaypb.PassRequest{Data: evil[1:]})
		if reply, err := stream.CloseAndRecv(); reply.GetStatus() != http.StatusUnauthorized {
			t.Errorf("completing the anonymous upload returned %d, %v; want 401", reply.GetStatus(), err)
		}
	})
}

// A firewall blocks a node's outgoing connections to other nodes' peer ports. An attacker can achieve the same effect
// by gossiping forged addresses.
type firewall struct {
	hostnet.Network

	mu      sync.Mutex
	blocked func(address string) bool
	open    map[net.Conn]string
}

func (fw *firewall) Dial(ctx context.Context, network, address string, control hostnet.Control) (net.Conn, error) {
	c, err := fw.Network.Dial(ctx, network, address, control)
	if err != nil || !strings.HasSuffix(address, ":5947") {
		return c, err
	}

	fw.mu.Lock()
	defer fw.mu.Unlock()
	if fw.blocked != nil && fw.blocked(address) {
		_ = c.Close()
		return nil, errors.New("blocked by the test")
	}
	fw.open[c] = address
	return c, nil
}

func (fw *firewall) set(blocked func(address string) bool) {
	fw.mu.Lock()
	defer fw.mu.Unlock()
	fw.blocked = blocked
	for c, address := range fw.open {
		if blocked != nil && blocked(address) {
			_ = c.Close()
		}
	}
}

// A server with a stale catalog may not know that the farm now has users. An anonymous request to that server must
// still be unable to change the catalog (P12).
func TestAnonymousWritesDeniedOnStaleServer(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		var firewalls [3]firewall
		f := testfarm.Start(t, testfarm.Options{Servers: 3})
		for i, n := range f.Nodes {
			n.WrapNetwork = func(host hostnet.Network) hostnet.Network {
				firewalls[i] = firewall{Network: host, open: map[net.Conn]string{}}
				return &firewalls[i]
			}
			n.Restart()
		}
		f.SettleCatalog(f.Nodes...)

		leader := f.Nodes[0].Leader()
		stale := f.Others(leader)[0]
		app := testfarm.HostedAt(t, stale, "app")
		d := app.PushSmallImage(5604, "latest").Digest
		target := stale.DialAs(f.Attacker())
		address := stale.MustStatus().Addresses.Peer

		var staleFirewall *firewall
		for i, n := range f.Nodes {
			if n == stale {
				staleFirewall = &firewalls[i]
				staleFirewall.set(func(string) bool { return true })
			} else {
				firewalls[i].set(func(to string) bool { return to == address })
			}
		}
		testfarm.SetUser(t, f, leader, "alice", "a")

		status := make(chan int)
		go func() {
			status <- testfarm.RelayRequest(t.Context(), target, "", http.MethodDelete,
				"/v2/"+app.Name+"/manifests/latest",
				nil)
		}()
		time.Sleep(time.Second) // let the server check permissions and start waiting for the leader
		staleFirewall.set(nil)

		if got := <-status; got != http.StatusUnauthorized && got != http.StatusServiceUnavailable {
			t.Errorf("anonymous DELETE on the stale server = %d; want 401 or 503", got)
		}
		testfarm.SetPermissions(t, f, `rules: [{match: "*", who: anonymous, allow: read}]`)
		time.Sleep(3 * time.Second)
		if tag := app.At(leader).Resolved("latest"); tag != d.String() {
			t.Errorf(`tag "latest" after the attack = %q; want %s`, tag, d)
		}
	})
}

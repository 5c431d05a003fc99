package testfarm_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/adminapi"
	"github.com/pullonce/pullonce/internal/attacker"
	"github.com/pullonce/pullonce/internal/loopback"
	"github.com/pullonce/pullonce/internal/testfarm"
	"github.com/pullonce/pullonce/node"
	gossippb "github.com/pullonce/pullonce/proto/gossip"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	"github.com/pullonce/pullonce/trust"
)

// joinSilently gets a certificate for the id with a token, and starts no node.
func joinSilently(t *testing.T, at *testfarm.Node, id, text string) *attacker.Attacker {
	t.Helper()
	token, err := trust.ParseToken(text)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	joiner, err := trust.Open(trust.Config{Dir: dir, Node: id, Farm: at.MustStatus().Farm}, trust.Dependencies{}, slog.New(slog.DiscardHandler))
	if err == nil {
		err = joiner.Join(t.Context(), token, []string{at.GossipAddress()})
	}
	if err != nil {
		t.Fatal(err)
	}
	a, err := attacker.Steal(dir)
	if err != nil {
		t.Fatal(err)
	}
	return a
}

// A pingOnly is a member that answers only Ping.
type pingOnly struct {
	peerspb.UnimplementedPeersServer
	id           string
	announcement []byte
}

func (p *pingOnly) Ping(context.Context, *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return &peerspb.PingReply{Node: p.id, TimeNs: time.Now().UnixNano(), Announcement: p.announcement}, nil
}

// announce runs a pingOnly with the attacker's identity, and introduces it to a node. Nobody listens at its gossip address.
func announce(t *testing.T, a *attacker.Attacker, to *testfarm.Node) {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", loopback.Host()+":0")
	if err != nil {
		t.Fatal(err)
	}
	address := netip.MustParseAddrPort(l.Addr().String())
	meta, _ := proto.Marshal(&gossippb.Meta{
		Farm: to.MustStatus().Farm, BootId: "boot", State: gossippb.State_STATE_JOINING, PeerIpv4: address.Addr().AsSlice(), PeerIpv4Port: uint32(address.Port()),
	})
	p := &pingOnly{id: a.ID()}
	p.announcement, _ = proto.Marshal(&gossippb.Announcement{Id: p.id, Meta: meta, GossipAddress: address.Addr().String() + ":1"})
	config := a.TLS(attacker.ProtocolCalls)
	config.ClientAuth = tls.RequestClientCert
	server := grpc.NewServer(grpc.Creds(credentials.NewTLS(config)))
	peerspb.RegisterPeersServer(server, p)
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	target := to.Attacked(a)
	if _, err := target.Peers.Ping(t.Context(), &peerspb.PingRequest{Announcement: p.announcement}); err != nil {
		t.Fatal(err)
	}
	_ = target.Close()
}

// The first node has no `join`. It stores the addresses of the 64 members with the lowest ids.
func TestMembersOfAStolenTokenCannotKeepANodeThatWasOffFromItsFarm(t *testing.T) {
	t.Parallel()
	f := trusted(t, 1)
	token := newToken(t, f, 100)
	for range 5 {
		f.Add(func(c *node.Config) {
			c.Trust.Mode, c.Trust.Token, c.Gossip.HoldDown = trust.Auto, token, time.Second
			c.Gossip.Seeds = c.Gossip.Seeds[:1]
		})
		f.Settle()
	}
	f.SettleCatalog(f.Nodes[:5]...)
	first, operator, stolen := f.Nodes[0], f.Nodes[1], f.Nodes[5]
	ids := []string{stolen.ID()}
	for i := range 64 {
		ids = append(ids, fmt.Sprintf("0-%08x", i))
		announce(t, joinSilently(t, operator, ids[i+1], token), first)
	}
	time.Sleep(time.Second)
	first.Stop()
	stolen.Stop() // its gossip would name the other members
	stored, _ := os.ReadFile(filepath.Join(first.Config.DataDir, "peers"))
	t.Logf("%d of the stored addresses are the attacker's", strings.Count(string(stored), ":1\n"))
	for _, id := range ids {
		withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
			return operator.Admin().RevokeNode(ctx, id)
		})
	}
	for _, n := range f.Nodes[1:5] {
		f.Eventually("a ring without the first node", func() bool { _, members := n.Ring(); return members == 4 })
	}
	time.Sleep(10 * time.Second) // for the last rotation of the gossip key
	first.StartWithSeeds()
	for end := time.Now().Add(80 * time.Second); !slices.Contains(first.MustStatus().Trust.Revoked, stolen.ID()); time.Sleep(time.Second) {
		if time.Now().After(end) {
			_, err := first.Attacked(stolen.Steal()).Peers.Status(t.Context(), &peerspb.StatusRequest{})
			t.Fatalf("Status() of the revoked node, 80 s after the start of the first node = %v; want a refusal", err)
		}
	}
}

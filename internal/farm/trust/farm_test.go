package trust_test

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// A host is a test node: a Trust with its own data directory and token file.
type host struct {
	*trust.Trust
	t      *testing.T
	cfg    trust.Config
	join   []string
	others []member.Member
}

func newHost(t *testing.T, tok token.Token, join ...string) *host {
	dir := t.TempDir()
	h := &host{t: t, join: join, cfg: trust.Config{
		Dir:       dir,
		Name:      "host",
		TokenFile: filepath.Join(dir, "token"),
		HasJoin:   len(join) > 0,
	}}
	h.writeToken(tok.Text())
	return h.open()
}

func (h *host) writeToken(text string) { must(h.t, os.WriteFile(h.cfg.TokenFile, []byte(text), 0o600)) }

// open simulates a node start or restart, up to the point where the node would begin to gossip.
func (h *host) open() *host {
	h.t.Helper()
	var err error
	h.Trust, err = trust.Open(h.cfg, h.deps(), slog.New(slog.DiscardHandler))
	must(h.t, err)
	must(h.t, h.Save())
	h.Enroll(h.t.Context())
	return h
}

func (h *host) deps() trust.Deps {
	return trust.Deps{
		Network: hostnet.OS{},
		Others: func(keep func(*member.Member) bool) []member.Member {
			return slices.DeleteFunc(slices.Clone(h.others), func(m member.Member) bool { return !keep(&m) })
		},
		PeerAddress:     func() string { return peerAddress },
		NextPeerAddress: func(netip.Addr) string { return "" },
		JoinAddresses:   func() []string { return h.join },
		Conn:            func(string) (grpc.ClientConnInterface, error) { return nil, errors.New("no peer port") },
		Changed:         func() {},
	}
}

// serve handles join requests until the test ends. It returns the listening address.
func (h *host) serve() string {
	node := h.Trust
	var running sync.WaitGroup
	running.Go(func() { _ = node.Run(h.t.Context()) })
	h.t.Cleanup(running.Wait)
	return listen(h.t, node.ServeJoin)
}

// listen passes connections to handle, one at a time, until the test ends.
func listen(t *testing.T, handle func(net.Conn)) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	must(t, err)

	var accepting sync.WaitGroup
	accepting.Go(func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			handle(c)
		}
	})

	t.Cleanup(func() { _ = l.Close(); accepting.Wait() })
	return l.Addr().String()
}

// A handshakeResult holds the connections and verified identities from a handshake between two nodes.
type handshakeResult struct {
	client, server net.Conn
	caller, callee peerid.Peer
	err            error
}

// peerAddress is the fake address that connect uses for the node being dialed.
const peerAddress = "10.0.0.1:5947"

func connect(t *testing.T, caller, callee *host) handshakeResult {
	t.Helper()
	accepted := make(chan net.Conn, 1)
	raw, err := net.Dial("tcp", listen(t, func(c net.Conn) { accepted <- c }))
	must(t, err)
	other := <-accepted
	t.Cleanup(func() { _, _ = raw.Close(), other.Close() })

	var l handshakeResult
	var serverErr error
	var serving sync.WaitGroup
	serving.Go(func() {
		if l.server, l.caller, _, serverErr = callee.Server(t.Context(), other); serverErr != nil {
			_ = other.Close()
		}
	})
	if l.client, l.callee, err = caller.Client(t.Context(), raw, peerAddress, peers.ProtocolGRPC); err != nil {
		_ = raw.Close()
	}

	serving.Wait()
	l.err = errors.Join(err, serverErr)
	return l
}

// newFarm starts a server that handles join requests. It returns the server, its address and the farm's secret.
func newFarm(t *testing.T) (server *host, address string, secret token.Secret) {
	secret = token.NewSecret()
	server = newHost(t, secret.ServerToken())
	return server, server.serve(), secret
}

// newAgentToken returns an agent token that never expires.
func newAgentToken(secret token.Secret) token.Token { return secret.NewAgentToken(time.Time{}) }

// detectsNewToken reports whether WatchToken detects a new token within a minute. It must run in a synctest bubble.
func (h *host) detectsNewToken() bool {
	ctx, cancel := context.WithTimeout(h.t.Context(), time.Minute)
	defer cancel()
	return h.WatchToken(ctx)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

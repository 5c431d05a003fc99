// Package testfarm runs a farm of real nodes in the test's process, together with a stand-in for Docker Hub that can produce
// errors. Everything stops when the test ends.
//
// A Farm belongs to the test's goroutine. Its nodes may be used by many.
package testfarm

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/loopback"
)

// A Farm is a Docker Hub stand-in and the nodes that mirror it.
type Farm struct {
	Hub   *hub.Hub
	Nodes []*Node // at the start: the servers, then the agents
	// The tokens are zero in a farm without trust.
	ServerToken, AgentToken token.Token

	added int // nodes that were ever added
	t     *testing.T
	log   *slog.Logger
}

// A Node is one node of the farm. It keeps its data directory and its addresses when it is stopped and started again.
type Node struct {
	*node.Node
	Config node.Config

	farm   *Farm
	cancel context.CancelFunc
	done   chan error
	once   sync.Once

	adminOnce sync.Once
	admin     *adminapi.Client // keeps its connection
}

// Options describe a farm.
type Options struct {
	Nodes  int // servers
	Agents int
	Tokens bool // also without agents; otherwise such a farm has trust.mode none
	Hub    hub.Config
	Change func(i int, c *node.Config) // changes the configuration of node i before it starts; may be nil
}

// Start starts a farm and waits until all nodes have the same ring.
func Start(t *testing.T, o Options) *Farm {
	t.Helper()
	h, err := hub.Start(o.Hub)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })
	f := &Farm{Hub: h, t: t, log: slog.New(slog.NewTextHandler(logWriter{t}, &slog.HandlerOptions{Level: logLevel(t)}))}
	if o.Tokens || o.Agents > 0 {
		f.NewTokens()
	}
	for i := range o.Nodes + o.Agents {
		add := f.Add
		if i >= o.Nodes {
			add = f.AddAgent
		}
		add(func(c *node.Config) {
			if o.Change != nil {
				o.Change(i, c)
			}
		})
	}
	f.Settle()
	return f
}

// patient raises the timeouts after which a node takes another one for lost, and those of its clients. With the defaults, nodes
// on a busy machine would lose each other now and then, and then read from the upstream what another node has.
func patient(c *node.Config) {
	c.Gossip.Timings.ProbeInterval, c.Gossip.Timings.ProbeTimeout = time.Second, 500*time.Millisecond
	c.Gossip.Timings.SuspicionMult = 3
	c.Peers.ProbeTimeout, c.Tracker.AskTimeout = 3*time.Second, 3*time.Second
	c.Peers.Silence, c.Transfer.Silence, c.Transfer.PieceTimeout = 3*time.Second, 3*time.Second, 5*time.Second
	c.Store.HangTimeout, c.Transfer.SlowAfter = time.Minute, time.Minute
	c.Registry.FirstByteTimeout, c.Mirror.SlowPiece = 30*time.Second, 30*time.Second
}

func logLevel(*testing.T) slog.Level {
	if testing.Verbose() {
		return slog.LevelDebug
	}
	return slog.LevelWarn
}

// A logWriter writes log lines to the test's log. It drops lines that come after the test has ended.
type logWriter struct{ t *testing.T }

func (w logWriter) Write(b []byte) (int, error) {
	if w.t.Context().Err() == nil {
		w.t.Log(strings.TrimRight(string(b), "\n"))
	}
	return len(b), nil
}

// Config returns the configuration of a new node of this farm, with its data in dir. In a farm with tokens, it writes the server
// token to a file there.
func (f *Farm) Config(dir string) node.Config {
	c := node.Default(dir)
	address := loopback.Host() + ":0"
	c.Registry.Listen, c.OptionalListen = []string{address}, nil
	c.PeerListen, c.PeerAdvertise = address, address
	c.Gossip.Listen, c.Gossip.Timings = address, gossip.Local()
	c.AdminListen, c.AdminSocket = "", filepath.Join(dir, "s")
	c.StopGrace = time.Second
	patient(&c)
	c.Partitions = 1024
	c.Name = fmt.Sprint("node-", f.added)
	f.added++
	c.Trust.Mode = trust.None
	if !f.ServerToken.IsZero() {
		c.Trust.Mode, c.Trust.TokenFile = trust.Auto, filepath.Join(dir, "token")
		f.writeToken(c.Trust.TokenFile, f.ServerToken)
	}
	u := mirror.DefaultUpstream(oci.DockerHub)
	u.Client.URL = f.Hub.URL()
	c.Mirror.Upstreams[oci.DockerHub] = u
	c.Catalog.Expect = min(len(f.Servers())+1, 3)
	for _, n := range f.Nodes {
		c.Gossip.Seeds = append(c.Gossip.Seeds, n.GossipAddress())
	}
	return c
}

// Add starts one more server. change may be nil. Add does not wait until the others know the node; see Settle.
func (f *Farm) Add(change func(*node.Config)) *Node {
	f.t.Helper()
	c := f.Config(f.dir())
	if change != nil {
		change(&c)
	}
	n := &Node{Config: c, farm: f}
	n.start()
	n.keepAddresses()
	f.Nodes = append(f.Nodes, n)
	f.t.Cleanup(n.Stop)
	return n
}

// dir creates a data directory. Its path is short, because the node's unix socket is in it.
func (f *Farm) dir() string {
	dir, err := os.MkdirTemp("", "farm")
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func (n *Node) start() {
	n.farm.t.Helper()
	ctx, cancel := context.WithCancel(context.WithoutCancel(n.farm.t.Context()))
	opened, err := node.Open(ctx, n.Config, n.farm.log.With(slog.Int("at", slices.Index(n.farm.Nodes, n))))
	if err != nil {
		cancel()
		n.farm.t.Fatal(err)
	}
	n.Node, n.cancel, n.done, n.once = opened, cancel, make(chan error, 1), sync.Once{}
	go func() { n.done <- opened.Run(ctx) }()
	<-opened.Ready()
}

// Stop stops the node as an operator does, and waits until it has stopped. It may be called twice.
func (n *Node) Stop() {
	n.once.Do(func() {
		n.cancel()
		if err := <-n.done; err != nil {
			n.farm.t.Errorf("node %s stopped with %v; want nil", n.ID(), err)
		}
	})
}

// Restart calls Stop and Start.
func (n *Node) Restart() {
	n.Stop()
	n.Start()
}

// Start starts a node that was stopped. Its seeds are all other nodes.
func (n *Node) Start() {
	var seeds []string
	for _, other := range n.farm.Others(n) {
		seeds = append(seeds, other.Config.Gossip.Listen)
	}
	n.StartWithSeeds(seeds...)
}

// StartWithSeeds starts a node that was stopped, with these seeds.
func (n *Node) StartWithSeeds(seeds ...string) {
	n.Config.Gossip.Seeds = seeds
	n.start()
}

// keepAddresses writes the node's ports into its configuration, so that it has the same ports after a restart.
func (n *Node) keepAddresses() {
	n.farm.t.Helper()
	n.GossipAddress() // waits until there is one
	s := n.MustStatus()
	n.Config.Registry.Listen = s.Addresses.Registry
	n.Config.PeerListen, n.Config.PeerAdvertise = s.Addresses.Peer, s.Addresses.Peer
	n.Config.Gossip.Listen = s.Addresses.Gossip
}

// Settle waits until all nodes of f.Nodes have the same ring, with all of them in it.
func (f *Farm) Settle() {
	f.t.Helper()
	deadline := time.Now().Add(eventLimit)
	for {
		hashes := map[uint64]bool{}
		members := map[int]bool{}
		for _, n := range f.Nodes {
			hash, count := n.Ring()
			hashes[hash], members[count] = true, true
		}
		if len(f.Nodes) == 0 || len(hashes) == 1 && members[len(f.Nodes)] && len(members) == 1 {
			return
		}
		if time.Now().After(deadline) {
			f.t.Fatalf("farm of %d did not settle: rings %v of %v members", len(f.Nodes), hashes, members)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// URL returns the URL of the node's registry.
func (n *Node) URL() string { return "http://" + n.RegistryAddresses()[0] }

// Get sends a GET request for a path under /v2/ and returns the response with its whole body. Header has names and values in
// turn.
func (n *Node) Get(path string, header ...string) (*http.Response, []byte, error) {
	q, err := http.NewRequestWithContext(n.farm.t.Context(), http.MethodGet, n.URL()+"/v2/"+path, nil)
	if err != nil {
		return nil, nil, err
	}
	for i := 0; i+1 < len(header); i += 2 {
		q.Header.Add(header[i], header[i+1])
	}
	client := &http.Client{Transport: &http.Transport{DisableCompression: true, DialContext: (&net.Dialer{}).DialContext}}
	defer client.CloseIdleConnections()
	r, err := client.Do(q)
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = r.Body.Close() }()
	body, err := io.ReadAll(r.Body)
	return r, body, err
}

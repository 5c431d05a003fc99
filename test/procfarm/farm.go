// Package procfarm runs a farm of p2pd processes on one machine, for tests, benchmarks and the demo. Each node has a
// loopback address of its own, so that nodes can be killed, paused and measured as on real hosts.
//
// A Farm is not safe for concurrent use, but its nodes are.
package procfarm

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/process"
)

// waitLimit bounds each wait for the farm. Only a farm that is broken reaches it: a busy machine may need a minute for
// what takes a second elsewhere.
const waitLimit = 3 * time.Minute

// maxSeeds is how many servers are in join.
const maxSeeds = 3

// Config describes a farm.
type Config struct {
	Program  string // path of p2pd; Build makes one
	Dir      string // for the nodes' data and logs
	Nodes    int    // servers
	Agents   int
	Upstream string // URL of the registry that stands for docker.io; "" leaves Docker Hub
	Settings string // YAML at the end of the configuration file
	// OneAddress puts all nodes on free ports of 127.0.0.1. Only Linux has other loopback addresses.
	OneAddress bool
	// Network is the third byte of the nodes' addresses: 127.0.Network.1, 127.0.Network.2 and so on.
	Network int
	// FreePorts gives the nodes any free ports. By default they have the ports of p2pd, where these are free.
	FreePorts bool
}

// A Farm is a set of p2pd processes. All have the same configuration file. Their names, addresses and paths come from
// their environment.
type Farm struct {
	Nodes []*Node // those that Remove has not removed; at the start the servers, then the agents
	// ServerToken and AgentToken are what new nodes get. A test may replace them.
	ServerToken, AgentToken token.Token

	cfg     Config
	created int             // nodes that were ever created
	taken   map[string]bool // addresses of these nodes
}

// Start starts a farm and waits until all nodes have joined it. After an error no process is left.
func Start(ctx context.Context, cfg Config) (*Farm, error) {
	f, err := New(cfg)
	if err != nil {
		return nil, err
	}
	for _, n := range f.Nodes {
		if err := n.Start(); err != nil {
			return nil, errors.Join(err, f.Close())
		}
	}
	if err := f.Settle(ctx); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// New prepares a farm whose nodes do not run yet. The caller starts them in any order.
func New(cfg Config) (*Farm, error) {
	f := &Farm{cfg: cfg, taken: map[string]bool{}}
	f.NewTokens()
	// A directory that is used again keeps its farm.
	if text, err := os.ReadFile(filepath.Join(nodeDir(cfg, 0), tokenFile)); err == nil {
		if old, _ := token.Parse(string(text)); old.IsServer() {
			f.ServerToken, f.AgentToken = old, old.Secret().NewAgentToken(time.Time{})
		}
	}
	for i := range cfg.Nodes + cfg.Agents {
		if _, err := f.prepare(i < cfg.Nodes); err != nil {
			return nil, err
		}
	}
	return f, f.configure()
}

// NewTokens gives the farm other tokens, as p2pctl init does. Nodes keep theirs until Node.SetToken.
func (f *Farm) NewTokens() {
	secret := token.NewSecret()
	f.ServerToken, f.AgentToken = secret.ServerToken(), secret.NewAgentToken(time.Time{})
}

// Add starts one more server, on a new host with an empty disk. It does not wait until the node has joined the farm.
func (f *Farm) Add(context.Context) (*Node, error) {
	n, err := f.prepare(true)
	if err != nil {
		return nil, err
	}
	if err := f.configure(); err != nil {
		return nil, err
	}
	return n, n.Start()
}

// NewAgent adds an agent that does not run yet.
func (f *Farm) NewAgent() (*Node, error) {
	n, err := f.prepare(false)
	if err != nil {
		return nil, err
	}
	return n, f.configure()
}

// prepare adds a node that does not run yet.
func (f *Farm) prepare(server bool) (*Node, error) {
	n, err := newNode(f.cfg, f.created, f.taken)
	if err != nil {
		return nil, err
	}
	f.created++
	f.Nodes = append(f.Nodes, n)
	if server {
		return n, n.SetToken(f.ServerToken)
	}
	return n, n.SetToken(f.AgentToken)
}

// configure writes the configuration file. join follows the servers, as a name in DNS would.
func (f *Farm) configure() error {
	var seeds []string
	for _, n := range f.Servers() {
		seeds = append(seeds, strconv.Quote(n.listen.gossip))
	}
	var text strings.Builder
	if len(f.Nodes) > 1 {
		fmt.Fprintf(&text, "join: [%s]\n", strings.Join(seeds[:min(len(seeds), maxSeeds)], ", "))
	}
	if len(seeds) < maxSeeds {
		fmt.Fprintf(&text, "catalog: {expect: %d}\n", len(seeds))
	}
	if f.cfg.Upstream != "" {
		fmt.Fprintf(&text, "upstreams: {docker.io: {url: %q}}\n", f.cfg.Upstream)
	}
	text.WriteString(f.cfg.Settings)
	return atomicfile.Write(configFile(f.cfg), []byte(text.String()), 0o644)
}

func configFile(cfg Config) string { return filepath.Join(cfg.Dir, "p2pd.yaml") }

// Servers returns the nodes that have the server token.
func (f *Farm) Servers() []*Node {
	return slices.DeleteFunc(slices.Clone(f.Nodes), func(n *Node) bool { return !n.IsServer() })
}

// Agents returns the nodes that have an agent token.
func (f *Farm) Agents() []*Node { return slices.DeleteFunc(slices.Clone(f.Nodes), (*Node).IsServer) }

// Remove kills a node, which then no longer belongs to the farm.
func (f *Farm) Remove(n *Node) {
	n.Kill()
	f.Nodes = slices.DeleteFunc(f.Nodes, func(other *Node) bool { return other == n })
}

// Close stops all nodes. It returns an error when a node does not stop in time and has to be killed.
func (f *Farm) Close() error {
	var group sync.WaitGroup
	errs := make([]error, len(f.Nodes))
	for i, n := range f.Nodes {
		group.Go(func() { errs[i] = n.Stop() })
	}
	group.Wait()
	return errors.Join(errs...)
}

// Await calls check until it returns nil, for up to 3 minutes. It returns the last error of check, or an
// *process.EndedError as soon as a node's process has ended.
func (f *Farm) Await(ctx context.Context, check func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, waitLimit)
	defer cancel()
	return process.Poll(ctx, func(ctx context.Context) error {
		if err := f.Ended(); err != nil {
			return err
		}
		return check(ctx)
	})
}

// Ended returns an *process.EndedError when the process of a node has ended, and nil while all run.
func (f *Farm) Ended() error {
	for _, n := range f.Nodes {
		p := n.running()
		if p == nil {
			continue
		}
		if err := p.Ended(); err != nil {
			return err
		}
	}
	return nil
}

// Settle waits until every node knows all others, and all have the same ring. It fails after 3 minutes, or when the
// process of a node has ended.
func (f *Farm) Settle(ctx context.Context) error {
	check := func(ctx context.Context) error {
		// In a large farm, frequent questions would use up the first server's share of the processors.
		if err := sleep.For(ctx, time.Duration(len(f.Nodes))*10*time.Millisecond); err != nil {
			return err
		}
		return f.settled(ctx)
	}
	if err := f.Await(ctx, check); err != nil {
		return fmt.Errorf("wait until %d nodes have one ring: %w", len(f.Nodes), err)
	}
	return nil
}

func (f *Farm) settled(ctx context.Context) error {
	ring, owned, partitions := "", 0, 0
	for _, n := range f.Nodes {
		s, err := n.Joined(ctx)
		if err != nil {
			return err
		}
		if ring == "" {
			ring = s.Ring.Hash
		}
		if s.Ring.Hash != ring {
			return errors.New("the nodes have different rings")
		}
		owned, partitions = owned+s.Ring.OwnedPartitions, s.Ring.Partitions
		known, err := n.admin.Members(ctx, askTimeout)
		if err != nil {
			return err
		}
		live := slices.DeleteFunc(known.Members, func(m member.Member) bool { return !m.Alive() })
		if len(live) != len(f.Nodes) {
			return fmt.Errorf("%s knows %d live members of %d", n.Name, len(live), len(f.Nodes))
		}
	}
	if owned != partitions {
		return fmt.Errorf("the nodes own %d partitions of %d", owned, partitions)
	}
	return nil
}

// MostUpstreamBytes returns the node that has received most from the upstream, and how many bytes. While the farm pulls
// one blob, this is the blob's owner. The node is nil while nothing was received.
func (f *Farm) MostUpstreamBytes(ctx context.Context) (*Node, int64, error) {
	var owner *Node
	var most int64
	for _, n := range f.Nodes {
		s, err := n.Status(ctx)
		if err != nil {
			return nil, 0, err
		}
		if s.Upstream.BytesReceived > most {
			owner, most = n, s.Upstream.BytesReceived
		}
	}
	return owner, most, nil
}

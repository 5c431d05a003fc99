// Package procfarm runs a farm of p2pd processes on one machine for tests, benchmarks and the demo. By default, each
// [Node] has its own loopback address. Nodes can be killed, paused and measured as on real hosts.
//
// Compile p2pd with [Build], then pass a [Config] to [Start]. The resulting [Farm] is not safe for concurrent use, but
// its nodes are.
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

// waitTimeout is the timeout for Await. It is generous because a one-second operation can take a minute on a busy
// machine.
const waitTimeout = 3 * time.Minute

// maxSeeds is the maximum number of servers in the join setting.
const maxSeeds = 3

// Config describes a farm.
type Config struct {
	Program  string // path to the p2pd binary; see Build
	Dir      string // directory for node data and logs
	Nodes    int    // number of servers
	Agents   int
	Upstream string // registry URL for docker.io; empty means Docker Hub
	Settings string // YAML appended to the configuration file
	// OneAddress runs all nodes on 127.0.0.1 with ephemeral ports. It is required on non-Linux systems, where only that
	// loopback address is available.
	OneAddress bool
	// Network is the third byte of the nodes' addresses: 127.0.Network.1, 127.0.Network.2 and so on.
	Network int
	// FreePorts selects ephemeral ports. By default, nodes use p2pd's standard ports if available.
	FreePorts bool
}

// A Farm is a set of p2pd processes that share one configuration file. Each node's name, addresses and paths are set
// through environment variables.
type Farm struct {
	Nodes []*Node // current nodes; initially servers first, then agents
	// ServerToken and AgentToken are given to new nodes. A test may replace them.
	ServerToken, AgentToken token.Token

	cfg     Config
	created int             // number of nodes created, including removed nodes
	taken   map[string]bool // addresses already assigned
}

// Start starts a farm and waits until all nodes have joined it. On error, it stops all processes.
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

// New prepares a farm without starting its nodes. The caller can start them in any order.
func New(cfg Config) (*Farm, error) {
	f := &Farm{cfg: cfg, taken: map[string]bool{}}
	f.NewTokens()

	// If the directory is being reused, keep the existing farm secret.
	if text, err := os.ReadFile(filepath.Join(nodeDir(cfg, 0), tokenFile)); err == nil {
		if old, _ := token.Parse(string(text)); old.IsServer() {
			f.ServerToken = old
			f.AgentToken = old.Secret().NewAgentToken(time.Time{})
		}
	}

	for i := range cfg.Nodes + cfg.Agents {
		if _, err := f.prepare(i < cfg.Nodes); err != nil {
			return nil, err
		}
	}
	return f, f.configure()
}

// NewTokens generates new join tokens, as p2pctl init does. Existing nodes keep their old tokens until Node.SetToken is
// called.
func (f *Farm) NewTokens() {
	secret := token.NewSecret()
	f.ServerToken = secret.ServerToken()
	f.AgentToken = secret.NewAgentToken(time.Time{})
}

// Add starts a new server with an empty data directory. It does not wait for the server to join the farm.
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

// NewAgent adds an agent without starting it.
func (f *Farm) NewAgent() (*Node, error) {
	n, err := f.prepare(false)
	if err != nil {
		return nil, err
	}
	return n, f.configure()
}

// prepare adds a node without starting it.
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

// configure writes the shared configuration file, listing up to maxSeeds current servers in the join setting.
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

// Remove kills a node and removes it from f.Nodes.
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

// Await polls check until it returns nil. After 3 minutes, Await returns check's last error. If a node exits, it
// immediately returns a *process.ExitedError.
func (f *Farm) Await(ctx context.Context, check func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(ctx, waitTimeout)
	defer cancel()
	return process.Poll(ctx, func(ctx context.Context) error {
		if err := f.Exited(); err != nil {
			return err
		}
		return check(ctx)
	})
}

// Exited returns a *process.ExitedError if any node has exited, and nil otherwise.
func (f *Farm) Exited() error {
	for _, n := range f.Nodes {
		p := n.running()
		if p == nil {
			continue
		}
		if err := p.Exited(); err != nil {
			return err
		}
	}
	return nil
}

// Settle waits until all nodes see each other and agree on the ring. It fails after 3 minutes or if a node exits.
func (f *Farm) Settle(ctx context.Context) error {
	check := func(ctx context.Context) error {
		// Poll less often in a large farm, so that status requests do not overload the first server.
		if err := sleep.For(ctx, time.Duration(len(f.Nodes))*10*time.Millisecond); err != nil {
			return err
		}
		return f.settled(ctx)
	}

	if err := f.Await(ctx, check); err != nil {
		return fmt.Errorf("wait for %d nodes to agree on the hash ring: %w", len(f.Nodes), err)
	}
	return nil
}

func (f *Farm) settled(ctx context.Context) error {
	ring := ""
	owned := 0
	partitions := 0

	for _, n := range f.Nodes {
		s, err := n.Joined(ctx)
		if err != nil {
			return err
		}

		if ring == "" {
			ring = s.Ring.Hash
		}
		if s.Ring.Hash != ring {
			return errors.New("nodes report different ring hashes")
		}
		owned += s.Ring.OwnedPartitions
		partitions = s.Ring.Partitions

		known, err := n.admin.Members(ctx, requestTimeout)
		if err != nil {
			return err
		}
		live := slices.DeleteFunc(known.Members, func(m member.Member) bool { return !m.Alive() })
		if len(live) != len(f.Nodes) {
			return fmt.Errorf("node %s reports %d live members; want %d", n.Name, len(live), len(f.Nodes))
		}
	}

	if owned != partitions {
		return fmt.Errorf("nodes own %d ring partitions in total; want %d", owned, partitions)
	}
	return nil
}

// MostUpstreamBytes returns the node that has downloaded the most from the upstream, and its byte count. During a
// single-blob pull, this is the blob's owner. The node is nil if nothing has been downloaded.
func (f *Farm) MostUpstreamBytes(ctx context.Context) (*Node, int64, error) {
	var owner *Node
	var most int64
	for _, n := range f.Nodes {
		s, err := n.Status(ctx)
		if err != nil {
			return nil, 0, err
		}

		if s.Upstream.BytesReceived > most {
			owner = n
			most = s.Upstream.BytesReceived
		}
	}

	return owner, most, nil
}

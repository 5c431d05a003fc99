// Package procfarm runs a farm of p2pd processes on one machine, for tests, benchmarks and the demo. Each node has a
// loopback address of its own, so that nodes can be killed, paused and measured as on real hosts.
//
// A Farm belongs to one goroutine. Its nodes may be used by many.
package procfarm

import (
	"context"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/test/process"
)

// waitLimit bounds each wait for the farm. Only a farm that is broken reaches it: a busy machine may need a minute for what
// takes a second elsewhere.
const waitLimit = 3 * time.Minute

// maxSeeds is how many nodes each node asks for the farm.
const maxSeeds = 3

// Config describes a farm.
type Config struct {
	Program  string // path of p2pd; Build makes one
	Dir      string // for the nodes' data and logs
	Nodes    int
	Upstream string // URL of the registry that stands for docker.io; "" leaves Docker Hub
	Settings string // YAML at the end of each node's configuration file
	// OneAddress puts all nodes on free ports of 127.0.0.1. Only Linux has other loopback addresses.
	OneAddress bool
	// Network is the third byte of the nodes' addresses: 127.0.Network.1, 127.0.Network.2 and so on.
	Network int
	// FreePorts gives the nodes any free ports. By default they have the ports of p2pd, where these are free.
	FreePorts bool
	// NoTrust runs the nodes without certificates (trust.mode: none). By default the first node founds a farm, and the others
	// join it with a token.
	NoTrust bool
}

// A Farm is a set of p2pd processes.
type Farm struct {
	Nodes []*Node // those that Remove has not removed

	cfg     Config
	created int    // nodes that were ever created
	token   string // join token, "" until the second node is created
}

// Build compiles p2pd into dir and returns the path of the program.
func Build(ctx context.Context, dir string) (string, error) {
	path := filepath.Join(dir, "p2pd")
	out, err := exec.CommandContext(ctx, "go", "build", "-o", path, "github.com/pullonce/pullonce/cmd/p2pd").CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("build p2pd: %w\n%s", err, out)
	}
	return path, nil
}

// Start starts a farm and waits until all nodes have joined it. After an error no process is left.
func Start(ctx context.Context, cfg Config) (*Farm, error) {
	f := &Farm{cfg: cfg}
	var err error
	for range cfg.Nodes {
		if _, err = f.Add(ctx); err != nil {
			break
		}
	}
	if err == nil {
		err = f.Settle(ctx)
	}
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// Add starts one more node. It does not wait until the node has joined the farm.
func (f *Farm) Add(ctx context.Context) (*Node, error) {
	n, err := newNode(f.cfg, f.created)
	if err != nil {
		return nil, err
	}
	f.created++
	var seeds []string
	for _, other := range f.Nodes[:min(len(f.Nodes), maxSeeds)] {
		seeds = append(seeds, other.gossip)
	}
	// A node that has data of an earlier farm in its directory is still a member.
	var env []string
	if !f.cfg.NoTrust && len(seeds) > 0 && !n.isMember() {
		token, err := f.joinToken(ctx)
		if err != nil {
			return nil, fmt.Errorf("get a join token for %s: %w", n.Name, err)
		}
		env = []string{"P2PD_TRUST_TOKEN=" + token}
	}
	if err := n.configure(f.cfg, seeds); err != nil {
		return nil, fmt.Errorf("configure %s: %w", n.Name, err)
	}
	if err := n.Start(env...); err != nil {
		return nil, err
	}
	f.Nodes = append(f.Nodes, n)
	return n, nil
}

// joinToken returns a token with which nodes can join. It creates the token when there is none, and for that waits until
// the first node has founded the farm.
func (f *Farm) joinToken(ctx context.Context) (string, error) {
	if f.token != "" {
		return f.token, nil
	}
	err := f.Await(ctx, func(ctx context.Context) error {
		t, err := f.Nodes[0].admin.CreateToken(ctx, time.Hour, 100, false)
		f.token = t.Token
		return err
	})
	return f.token, err
}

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
		if err := n.running().Ended(); err != nil {
			return err
		}
	}
	return nil
}

// Settle waits until every node knows all others, and all have the same ring. It fails after 3 minutes, or when the process
// of a node has ended.
func (f *Farm) Settle(ctx context.Context) error {
	if err := f.Await(ctx, f.settled); err != nil {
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
		if len(known.Members) != len(f.Nodes) {
			return fmt.Errorf("%s knows %d members of %d", n.Name, len(known.Members), len(f.Nodes))
		}
	}
	if owned != partitions {
		return fmt.Errorf("the nodes own %d partitions of %d", owned, partitions)
	}
	return nil
}

// MostUpstreamBytes returns the node that has received most from the upstream, and how many bytes. While the farm pulls one
// blob, this is the blob's owner. The node is nil while nothing was received.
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

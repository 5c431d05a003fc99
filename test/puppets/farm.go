package puppets

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"time"

	"github.com/cespare/xxhash/v2"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/procfarm"
)

// A Farm combines a few real servers with a Crowd of puppets. StartAgent adds one real agent. A Farm is not safe for
// concurrent use.
type Farm struct {
	*procfarm.Farm
	Crowd *Crowd
	// Leader is the catalog leader at the time StartFarm returned.
	Leader *procfarm.Node
}

// StartFarm starts the servers in cfg and a Crowd of puppets, and waits until the catalog leader lists all of them. The
// members argument is the total farm size, including the agent that StartAgent adds later. The caller must close the
// Farm.
func StartFarm(ctx context.Context, cfg procfarm.Config, members int) (*Farm, error) {
	servers, err := procfarm.Start(ctx, cfg)
	if err != nil {
		return nil, err
	}

	f := &Farm{Farm: servers}
	if f.Crowd, err = Start(ctx, f.ServerToken, members-cfg.Nodes-1); err != nil {
		return nil, errors.Join(err, servers.Close())
	}

	if err := f.join(ctx, members-1); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

func (f *Farm) join(ctx context.Context, members int) error {
	for _, n := range f.Nodes {
		err := f.Await(ctx, func(ctx context.Context) error {
			return f.Crowd.Join(ctx, n.GossipAddress())
		})
		if err != nil {
			return err
		}
	}

	return f.awaitSlowly(ctx, func(ctx context.Context) error {
		for _, n := range f.Nodes {
			s, err := n.Status(ctx)
			if err == nil && s.Catalog != nil && s.Catalog.Leader == s.ID {
				f.Leader = n
				return checkMetric(ctx, n, "p2pd_hosts_listed", members)
			}
		}
		return errors.New("the catalog has no leader")
	})
}

// StartAgent starts the real agent with an empty data directory. It waits until the agent's ring matches the leader's
// and the puppets see the agent as active.
func (f *Farm) StartAgent(ctx context.Context) (*procfarm.Node, error) {
	agent, err := f.NewAgent()
	if err != nil {
		return nil, err
	}
	if err := makeOwner(agent); err != nil {
		return nil, err
	}
	if err := agent.Start(); err != nil {
		return nil, err
	}

	return agent, f.awaitSlowly(ctx, func(ctx context.Context) error {
		own, err := agent.Status(ctx)
		if err != nil {
			return err
		}
		f.Crowd.Imitate(own)
		if !f.Crowd.KnowsActive(own.ID) {
			return errors.New("puppets do not see the agent as active yet")
		}

		leader, err := f.Leader.Status(ctx)
		if err == nil && leader.Ring.Hash != own.Ring.Hash {
			return errors.New("agent and catalog leader report different ring hashes")
		}
		return err
	})
}

// makeOwner gives n an identity that will own ring partitions. In a large farm, only the nodes with the lowest ID
// hashes own partitions, so makeOwner generates many keys and picks the lowest hash.
func makeOwner(n *procfarm.Node) error {
	var best *ecdsa.PrivateKey
	lowest := uint64(math.MaxUint64)
	for range 2000 {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			return err
		}
		if hash := xxhash.Sum64String(token.NodeID(&key.PublicKey)); hash <= lowest {
			best = key
			lowest = hash
		}
	}

	raw, _ := best.Bytes() // cannot fail for a generated key
	identity, _ := json.Marshal(map[string]any{"name": n.HostName, "key": raw})
	dir := filepath.Join(n.Dir, "trust")
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "identity.json"), identity, 0o600)
}

// AddPuppets adds n puppets one at a time and waits until the watcher node reports them as active.
func (f *Farm) AddPuppets(ctx context.Context, n int, watcher *procfarm.Node) error {
	for range n {
		if _, err := f.Crowd.Add(); err != nil {
			return err
		}

		members := len(f.Nodes) + len(f.Crowd.all())
		knowsAll := func(ctx context.Context) error {
			return checkMetric(ctx, watcher, `p2pd_farm_members{state="active"}`, members)
		}
		if err := f.awaitSlowly(ctx, knowsAll); err != nil {
			return err
		}
	}
	return nil
}

// QueryStatus requests the farm's status from n, as p2pctl status does. It returns an error if any member fails to
// respond.
func (f *Farm) QueryStatus(ctx context.Context, n *procfarm.Node) error {
	s, err := n.Admin().BriefStatus(ctx, statusTimeout)
	if err != nil {
		return err
	}

	for _, m := range s.Members {
		if m.Node == nil {
			return fmt.Errorf("get status of member %s: %s", m.Label(), m.Error)
		}
	}
	return nil
}

// statusTimeout is longer than p2pctl's timeout because a single machine has to respond for every member of the farm.
const statusTimeout = 30 * time.Second

// awaitSlowly is like Await but pauses before each check, so that polling adds little load to the node being measured.
// The pause also lets a node finish one membership change before the next.
func (f *Farm) awaitSlowly(ctx context.Context, check func(context.Context) error) error {
	return f.Await(ctx, func(ctx context.Context) error {
		if err := sleep.For(ctx, 2*gossip.LAN().Debounce); err != nil {
			return err
		}
		return check(ctx)
	})
}

func checkMetric(ctx context.Context, n *procfarm.Node, name string, want int) error {
	metrics, err := n.Metrics(ctx)
	if err == nil && int(metrics[name]) != want {
		return fmt.Errorf("metric %s on %s = %v; want %d", name, n.HostName, metrics[name], want)
	}
	return err
}

// Close stops the real nodes and the puppets.
func (f *Farm) Close() error {
	defer f.Crowd.Close()
	return f.Farm.Close()
}

// Handshakes returns how many TLS handshakes the nodes have begun as clients and as servers.
func Handshakes(ctx context.Context, nodes ...*procfarm.Node) (outgoing, incoming float64, err error) {
	for _, n := range nodes {
		metrics, err := n.Metrics(ctx)
		if err != nil {
			return 0, 0, err
		}
		outgoing += metrics[`p2pd_trust_started_handshakes_total{direction="out"}`]
		incoming += metrics[`p2pd_trust_started_handshakes_total{direction="in"}`]
	}
	return outgoing, incoming, nil
}

package testfarm

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/node"
)

// Hosting changes a configuration so that the farm of a test founds its catalog and repairs its copies soon. On a busy machine nodes
// pause for seconds: elections and failure detection take long enough that a node which only pauses is not replaced.
func Hosting(_ int, c *node.Config) {
	c.Catalog.Poll = 200 * time.Millisecond
	c.Catalog.Heartbeat, c.Catalog.Lease = 5*time.Second, 5*time.Second
	c.Gossip.Timings.ProbeInterval, c.Gossip.Timings.ProbeTimeout = time.Second, 500*time.Millisecond
	c.Gossip.Timings.SuspicionMult = 3
	c.Replicas.CheckEvery = 500 * time.Millisecond
	if Slowed {
		c.Catalog.Ask, c.Catalog.RPC, c.Catalog.Patience = 2*time.Second, 3*time.Second, 3*time.Second
	}
}

// WaitForQuorum changes a configuration so that requests wait for a quorum instead of getting 503 within 2 seconds. It is for tests
// with clients that do not try again.
func WaitForQuorum(_ int, c *node.Config) {
	c.Catalog.Ask, c.Catalog.RPC, c.Catalog.Patience = 5*time.Second, 5*time.Second, 25*time.Second
	c.Registry.FirstByteTimeout = 30 * time.Second
}

// StartHosting starts a farm with Hosting and waits until its catalog has all voters.
func StartHosting(t *testing.T, o Options) *Farm {
	t.Helper()
	change := o.Change
	o.Change = func(i int, c *node.Config) {
		Hosting(i, c)
		if change != nil {
			change(i, c)
		}
	}
	f := Start(t, o)
	f.SettleCatalog(f.Nodes...)
	for _, agent := range f.Agents() {
		f.Eventually("an agent that knows the leader", func() bool {
			s, err := agent.Catalog()
			return err == nil && s.Leader != ""
		})
	}
	return f
}

// voters returns how many voters the catalog of a farm has.
func voters(nodes int) int {
	switch {
	case nodes >= 5:
		return 5
	case nodes >= 3:
		return 3
	}
	return nodes
}

// SettleCatalog waits until the servers among nodes, which must be all that run, have the same catalog and know its leader, and until the
// catalog has all its voters, each with all entries.
func (f *Farm) SettleCatalog(nodes ...*Node) {
	f.t.Helper()
	nodes = slices.DeleteFunc(slices.Clone(nodes), func(n *Node) bool { return !n.IsServer() })
	last := ""
	deadline := time.Now().Add(eventLimit)
	for {
		ok := true
		ids, leaders := map[string]bool{}, map[string]bool{}
		for _, n := range nodes {
			s, err := n.Catalog()
			if err != nil {
				f.t.Fatalf("catalog of %s: %v", n.ID(), err)
			}
			ids[s.ID], leaders[s.Leader] = true, true
			alive := 0
			for _, v := range s.Voters {
				if v.Alive && v.Trails <= 0 { // unknown on nodes without a replica
					alive++
				}
			}
			settled := s.Leader != "" && !s.Degraded && len(s.Voters) == voters(len(nodes)) && alive == len(s.Voters)
			if !settled {
				ok, last = false, fmt.Sprintf("%s: %+v", n.ID(), s)
			}
		}
		if ok && len(ids) == 1 && len(leaders) == 1 {
			return
		}
		if time.Now().After(deadline) {
			f.t.Fatalf("%d nodes have no settled catalog: ids %v, leaders %v, %s", len(nodes), ids, leaders, last)
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// Admin returns a client for the node's admin API, with an operator's rights.
func (n *Node) Admin() *adminapi.Client {
	n.farm.t.Helper()
	n.adminOnce.Do(func() {
		c, err := adminapi.NewClient("unix://" + n.Config.AdminSocket)
		if err != nil {
			n.farm.t.Fatal(err)
		}
		n.admin = c
	})
	return n.admin
}

// Catalog returns the status of the farm's catalog as the node sees it.
func (n *Node) Catalog() (adminapi.CatalogStatus, error) {
	n.farm.t.Helper()
	return n.Admin().CatalogStatus(context.WithoutCancel(n.farm.t.Context()), 5*time.Second)
}

// Leader returns the node that leads the catalog, as n sees it. It fails the test when there is none.
func (n *Node) Leader() *Node {
	n.farm.t.Helper()
	s, err := n.Catalog()
	if err != nil {
		n.farm.t.Fatal(err)
	}
	return n.farm.byID(s.Leader)
}

// Voters returns the catalog's voters, as n sees it, and all other nodes.
func (n *Node) Voters() (voters, others []*Node) {
	n.farm.t.Helper()
	s, err := n.Catalog()
	if err != nil {
		n.farm.t.Fatal(err)
	}
	for _, v := range s.Voters {
		voters = append(voters, n.farm.byID(v.Node))
	}
	return voters, n.farm.Others(voters...)
}

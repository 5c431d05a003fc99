package testfarm

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
)

// voters returns the expected number of catalog voters for a given number of servers.
func voters(nodes int) int {
	switch {
	case nodes >= 5:
		return 5
	case nodes >= 3:
		return 3
	}
	return nodes
}

// SettleCatalog waits until the nodes agree on the catalog ID and leader, and all voters have caught up. Pass every
// running node.
func (f *Farm) SettleCatalog(nodes ...*Node) {
	f.t.Helper()
	f.await("the catalog to converge", func() error { return catalogIsSettled(nodes) })
}

func catalogIsSettled(nodes []*Node) error {
	servers := slices.DeleteFunc(slices.Clone(nodes), func(n *Node) bool { return !n.IsServer() })
	var first adminapi.CatalogStatus
	for i, n := range nodes {
		s, err := n.Catalog()
		if err != nil {
			return err
		}
		if i == 0 {
			first = s
		}

		settled := s.Leader != "" && s.Leader == first.Leader && s.ID == first.ID
		if n.IsServer() {
			isBehind := func(v adminapi.Voter) bool { return !v.Alive || v.LagEntries > 0 }
			hasVoters := len(s.Voters) == voters(len(servers)) && !slices.ContainsFunc(s.Voters, isBehind)
			settled = settled && hasVoters && !s.Degraded
		}
		if !settled {
			return fmt.Errorf("catalog status on %s is %+v", n.Name(), s)
		}
	}
	return nil
}

// Admin returns a client for the node's admin API, with operator permissions.
func (n *Node) Admin() *adminclient.Client {
	n.farm.t.Helper()
	c, err := adminclient.New("unix://" + n.Config.AdminSocket)
	n.farm.check(err)
	c.Dial = n.Host.DialContext
	return c
}

// Catalog returns the status of the farm's catalog as the node sees it.
func (n *Node) Catalog() (adminapi.CatalogStatus, error) {
	n.farm.t.Helper()
	return n.Admin().CatalogStatus(context.WithoutCancel(n.farm.t.Context()), 5*time.Second)
}

// Leader returns the catalog leader according to n. It fails the test if there is none.
func (n *Node) Leader() *Node {
	n.farm.t.Helper()
	s, err := n.Catalog()
	if err != nil {
		n.farm.t.Fatal(err)
	}
	return n.farm.byID(s.Leader)
}

// Voters splits the farm's nodes into catalog voters and non-voters, according to n.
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

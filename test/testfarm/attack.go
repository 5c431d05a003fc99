package testfarm

import "github.com/pullonce/pullonce/test/attacker"

// Steal returns an attacker with the node's identity. The node need not be running. Steal fails the test if the node
// has no farm certificate.
func (n *Node) Steal() *attacker.Attacker {
	n.farm.t.Helper()
	a, err := attacker.Steal(n.Config.DataDir, n.Config.Trust.TokenFile)
	n.farm.check(err)
	a.Network = n.farm.Outside
	return a
}

// DialAs connects an attacker to the node. The returned clients are closed when the test ends.
func (n *Node) DialAs(by *attacker.Attacker) *attacker.Target {
	n.farm.t.Helper()
	target, err := by.Dial(n.MustStatus().Addresses.Peer)
	if err != nil {
		n.farm.t.Fatal(err)
	}
	n.farm.t.Cleanup(func() { _ = target.Close() })
	return target
}

// Attacker returns an attacker that has joined with the farm's agent token. It has a certificate, but runs no node. The
// first server must be running.
func (f *Farm) Attacker() *attacker.Attacker {
	f.t.Helper()
	a, err := attacker.Join(f.t.Context(), f.Outside, f.Servers()[0].GossipAddress(), f.AgentToken)
	if err != nil {
		f.t.Fatal(err)
	}
	return a
}

package testfarm

import "github.com/pullonce/pullonce/test/attacker"

// Steal returns an attacker with the identity of the node, which may run or not. It fails the test when the node is not a member of a
// farm with certificates.
func (n *Node) Steal() *attacker.Attacker {
	n.farm.t.Helper()
	a, err := attacker.Steal(n.Config.DataDir)
	if err != nil {
		n.farm.t.Fatal(err)
	}
	return a
}

// Attacked returns clients with which an attacker calls the node. They are closed when the test ends.
func (n *Node) Attacked(by *attacker.Attacker) *attacker.Target {
	n.farm.t.Helper()
	target, err := by.Dial(n.MustStatus().Addresses.Peer)
	if err != nil {
		n.farm.t.Fatal(err)
	}
	n.farm.t.Cleanup(func() { _ = target.Close() })
	return target
}

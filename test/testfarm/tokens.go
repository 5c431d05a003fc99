package testfarm

import (
	"errors"
	"os"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/node"
)

// NewTokens gives the farm other tokens, as p2pctl init does. Nodes that run keep theirs until ChangeToken.
func (f *Farm) NewTokens() {
	secret := token.NewSecret()
	f.ServerToken, f.AgentToken = secret.ServerToken(), secret.NewAgentToken(time.Time{})
}

// AddAgent is Add for a node with the agent token.
func (f *Farm) AddAgent(change func(*node.Config)) *Node {
	f.t.Helper()
	return f.Add(func(c *node.Config) {
		f.writeToken(c.Trust.TokenFile, f.AgentToken)
		if change != nil {
			change(c)
		}
	})
}

// Servers returns the nodes of f.Nodes that are servers.
func (f *Farm) Servers() []*Node { return f.withRole(true) }

// Agents returns the nodes of f.Nodes that are agents.
func (f *Farm) Agents() []*Node { return f.withRole(false) }

func (f *Farm) withRole(server bool) []*Node {
	var nodes []*Node
	for _, n := range f.Nodes {
		if n.IsServer() == server {
			nodes = append(nodes, n)
		}
	}
	return nodes
}

func (f *Farm) writeToken(path string, t token.Token) {
	f.t.Helper()
	if err := os.WriteFile(path, []byte(t.Text()+"\n"), 0o600); err != nil {
		f.t.Fatal(err)
	}
}

// ChangeToken writes another token to the file of a running node, and opens the node again when it asks for that, as p2pd does.
func (n *Node) ChangeToken(t token.Token) {
	n.farm.t.Helper()
	n.farm.writeToken(n.Config.Trust.TokenFile, t)
	select {
	case err := <-n.done:
		if !errors.Is(err, node.ErrRestart) {
			n.farm.t.Errorf("node %s got another token and stopped with %v; want %v", n.ID(), err, node.ErrRestart)
		}
	case <-time.After(eventLimit):
		n.farm.t.Fatalf("node %s has not noticed its new token", n.ID())
	}
	n.once.Do(n.cancel)
	n.start()
}

//go:build system

package procfarm_test

import (
	"context"
	"fmt"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/test/procfarm"
)

// The agent becomes a server of another farm, and then an agent again.
func TestSystemANewTokenTakesEffectInTheSameProcessAndRefusesNoClient(t *testing.T) {
	t.Parallel()
	f := startFarm(t, procfarm.Config{Nodes: 1, Agents: 1, Network: 31})
	agent, agentToken := f.Nodes[1], f.AgentToken
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true}}
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	failure := make(chan error, 1)
	go func() {
		for ctx.Err() == nil {
			r, err := client.Get(agent.Registry + "/v2/")
			if err != nil {
				failure <- err
				return
			}
			_ = r.Body.Close()
		}
		failure <- nil
	}()

	f.NewTokens()
	if err := agent.SetToken(f.ServerToken); err != nil {
		t.Fatal(err)
	}
	err := f.Await(ctx, func(ctx context.Context) error {
		s, err := agent.Status(ctx)
		if err == nil && s.Trust.CA != f.ServerToken.Farm() {
			return fmt.Errorf("the node is still in farm %s", s.Trust.CA)
		}
		return err
	})
	if err == nil {
		err = agent.SetToken(agentToken)
	}
	if err == nil {
		err = f.Settle(ctx)
	}
	stop()
	if refused := <-failure; err != nil || refused != nil {
		t.Errorf("change of tokens = %v; a client meanwhile = %v", err, refused)
	}
}

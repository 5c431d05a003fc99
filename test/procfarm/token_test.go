//go:build system

package procfarm_test

import (
	"context"
	"fmt"
	"net/http"
	"testing"

	"github.com/pullonce/pullonce/test/procfarm"
)

// A node must apply a new join token without restarting its process or refusing client connections. In this test, an
// agent becomes a server in another farm and then returns to its original farm.
func TestSystemNodeReloadsJoinTokenWithoutDowntime(t *testing.T) {
	t.Parallel()
	f := startFarm(t, procfarm.Config{Nodes: 1, Agents: 1, Network: 31})
	agent := f.Nodes[1]
	agentToken := f.AgentToken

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
			return fmt.Errorf("node still trusts the CA of its previous farm, %s", s.Trust.CA)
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
	if clientErr := <-failure; err != nil || clientErr != nil {
		t.Errorf("token change error = %v, concurrent client error = %v; want both nil", err, clientErr)
	}
}

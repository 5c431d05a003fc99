package rollout

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/farm/member"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// maxRecentDeployments is the number of deployments that Operator.Deployments returns.
const maxRecentDeployments = 25

// Deployments returns the records of the recent deployments, newest first. It does not require a quorum. An agent
// obtains them from a server, without their actors.
func (o *Operator) Deployments(ctx context.Context) ([]audit.Event, error) {
	if o.deps.Members.Self().Server {
		return o.recentDeployments(), nil
	}

	servers := o.members(isServer)
	leader := o.deps.Catalog.Status().Leader
	if i := slices.IndexFunc(servers, func(m member.Member) bool { return m.ID == leader }); i > 0 {
		servers[0], servers[i] = servers[i], servers[0] // another server may be partitioned
	}

	err := errors.New("no server is known")
	for _, m := range servers {
		var r *rolloutpb.DeploymentsReply
		if r, err = invoke(ctx, o.client, m, callDeployments, &rolloutpb.DeploymentsRequest{}); err == nil {
			var events []audit.Event
			err = json.Unmarshal(r.GetEvents(), &events)
			return events, err
		}
	}
	return nil, fmt.Errorf("cannot get the deployments from a server: %w", err)
}

func (e *env) recentDeployments() []audit.Event {
	return e.deps.Catalog.Local().Events(audit.Filter{Actions: deploymentActions, Limit: maxRecentDeployments})
}

func (s *server) Deployments(context.Context, *rolloutpb.DeploymentsRequest) (*rolloutpb.DeploymentsReply, error) {
	events := s.recentDeployments()
	for i := range events {
		events[i].Actor = audit.Actor{} // agents must not learn user names
	}
	raw, err := json.Marshal(events)
	return &rolloutpb.DeploymentsReply{Events: raw}, err
}

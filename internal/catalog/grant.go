package catalog

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/support/sleep"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// An Authorizer verifies client credentials. The Catalog calls it only on servers, because password hashes must not
// reach agents.
type Authorizer interface {
	// Grant returns a client's permissions. creds is empty for an anonymous client, and node is the member that
	// received the credentials. Invalid credentials are reported in access.Grant.Wrong, not as an error.
	Grant(ctx context.Context, node string, creds auth.Credential) (access.Grant, error)
}

// grantTimeout limits the duration of Grant. It allows for slow password hashing during concurrent logins.
const grantTimeout = 8 * time.Second

// startupGrace is how long a starting node delays its clients' requests while it looks for the leader.
const startupGrace = 5 * time.Second

// Grant returns a client's permissions on hosted repositories. On a server, it verifies the credentials locally, and
// isLocal is true. On an agent, it forwards them to any reachable server, so no quorum is needed. It returns
// ErrNoQuorum if no server responds.
func (c *Catalog) Grant(ctx context.Context, creds auth.Credential) (g access.Grant, isLocal bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, grantTimeout)
	defer cancel()

	c.awaitStart(ctx)
	if err := c.checkLost(); err != nil {
		return g, false, err
	}

	if c.cfg.Server {
		g, err = c.deps.Authorizer.Grant(ctx, c.cfg.Node, creds)
		return g, true, err
	}

	err = c.atAnyServer(ctx,
		func(ctx context.Context, client catalogpb.CatalogClient, catalog string) (*catalogpb.Redirect, error) {
			reply, err := client.Grant(ctx, &catalogpb.GrantRequest{Catalog: catalog, Credential: string(creds)})
			if err != nil {
				return nil, fmt.Errorf("%w: %w", errNotLeader, err) // fail over to another server
			}
			if reply.GetRedirect() != nil {
				return reply.GetRedirect(), nil
			}
			return nil, json.Unmarshal(reply.GetGrant(), &g)
		})
	return g, false, err
}

// awaitStart blocks until this node first finds the leader or startupGrace expires. The wait keeps requests for hosted
// content from failing just after startup, when the node has not yet discovered the servers.
func (c *Catalog) awaitStart(ctx context.Context) {
	for c.starting.Load() && !c.hasLeader(c.route()) {
		c.pollServers()
		if sleep.For(ctx, retryDelay) != nil {
			return
		}
	}
}

// Grant verifies a client's credentials on behalf of an agent.
func (s *server) Grant(ctx context.Context, p *catalogpb.GrantRequest) (*catalogpb.GrantReply, error) {
	if p.GetCatalog() != s.catalog.ID() {
		return &catalogpb.GrantReply{Redirect: s.catalog.redirectOf(errNotLeader)}, nil
	}
	if err := s.catalog.checkLost(); err != nil {
		return &catalogpb.GrantReply{Redirect: s.catalog.redirectOf(err)}, nil
	}

	var creds auth.Credential
	if text := p.GetCredential(); text != "" {
		var err error
		if creds, err = auth.ParseCredential(text); err != nil {
			return nil, status.Error(codes.InvalidArgument, err.Error())
		}
	}

	caller, _ := peerid.From(ctx)
	g, err := s.catalog.deps.Authorizer.Grant(ctx, caller, creds)
	if err != nil {
		return nil, wireError(err)
	}

	raw, err := json.Marshal(g)
	return &catalogpb.GrantReply{Grant: raw}, wireError(err)
}

package adminserver

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// Trust gives access to the farm's CA, tokens and revocations. Its methods do not require a catalog quorum. Except for
// FarmCA, they work only on a server.
type Trust interface {
	// FarmCA returns the certificate of the farm's CA as PEM. It fails with ErrNoFarm before the node has joined.
	FarmCA() (string, error)
	// Secret returns the secret from which the farm's tokens are derived.
	Secret() (token.Secret, error)
	// RevokeToken revokes an agent token and all agents that joined with it. It returns the number of live members that
	// could not be notified.
	RevokeToken(ctx context.Context, id string) (missed int, err error)
	// RevokeNode revokes one agent.
	RevokeNode(ctx context.Context, id string) (missed int, err error)
}

// maxTokenLifetime keeps the expiry time within the range that a token ID can encode.
const maxTokenLifetime = 100 * 365 * 24 * time.Hour

func (h *Handler) farmCA(context.Context, *http.Request) (adminapi.Response, error) {
	pem, err := h.node.FarmCA()
	return &adminapi.FarmCA{PEM: pem}, err
}

// createToken returns the server token or a new agent token, depending on the parameters. It does not store the token,
// because servers verify a token by recomputing it.
func (h *Handler) createToken(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	lifetime, err := durationParam(r, "expires", 0, time.Second, maxTokenLifetime)
	if err != nil {
		return nil, err
	}
	server, err := boolParam(r, "server")
	if err != nil {
		return nil, err
	}
	if server && lifetime > 0 {
		return nil, badRequest("the server token cannot expire, because it is the farm's secret")
	}

	secret, err := h.node.Secret()
	if err != nil {
		return nil, err
	}
	e := audit.New(ctx, audit.CreateToken)
	if server {
		result := &adminapi.NewToken{Token: secret.ServerToken().Text(), Server: true}
		return result, h.record(ctx, e.On("the server token"), nil)
	}

	var expires time.Time
	if lifetime > 0 {
		expires = time.Now().Add(lifetime)
		e.Reason = "until " + expires.UTC().Format(time.RFC3339)
	}
	t := secret.NewAgentToken(expires)
	result := &adminapi.NewToken{Token: t.Text(), ID: t.ID(), Expires: token.Expiry(t.ID())}
	return result, h.record(ctx, e.On(t.ID()), nil)
}

func (h *Handler) revokeToken(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	id := r.URL.Query().Get("id")
	if !token.IsID(id) {
		return nil, badRequest("the 'id' parameter must be an agent token ID (the second part of the token)")
	}

	result := &adminapi.Revocation{ID: id}
	for _, m := range h.node.Members() {
		if m.Token == id {
			result.Nodes = append(result.Nodes, m.Label())
		}
	}

	var err error
	result.UnnotifiedMembers, err = h.node.RevokeToken(ctx, id)
	return result, h.record(ctx, audit.New(ctx, audit.RevokeToken).On(id), err)
}

// revokeNode revokes the agent given by the "id" query parameter. The "force" parameter allows revoking a node that is
// no longer listed, or an agent that impersonates a server.
func (h *Handler) revokeNode(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	id, err := nodeIDParam(r)
	if err != nil {
		return nil, err
	}
	force, err := boolParam(r, "force")
	if err != nil {
		return nil, err
	}

	if _, err := h.node.Secret(); err != nil { // fail early if this node is not a server
		return nil, err
	}

	own := h.node.NodeStatus().Trust
	m, listed := h.findHost(ctx, id)
	known := listed || slices.Contains(own.Revoked, id)
	forced := force && token.IsNodeID(id)
	if !known && !forced {
		return nil, fmt.Errorf("%w node %s: see p2pctl node ls; "+
			"to revoke a node that is no longer listed, use --force with its full ID",
			adminapi.ErrUnknownID, id)
	}

	if m.Server && !force {
		return nil,
			fmt.Errorf("%w: %s is a server and has the farm's secret: "+
				"to revoke its access, create new tokens with p2pctl init, and give "+
				"them to all hosts. If it is only impersonating a server, use --force", adminapi.ErrRefused, m.Label())
	}

	result := &adminapi.Revocation{ID: id}
	if listed {
		result.Nodes = append(result.Nodes, m.Label())
	}
	if !slices.Contains(own.RevokedTokens, m.Token) && !token.Expired(m.Token) {
		result.UnrevokedTokenID = m.Token
	}

	result.UnnotifiedMembers, err = h.node.RevokeNode(ctx, id)
	return result, h.record(ctx, audit.New(ctx, audit.RevokeNode).OnNode(m.Name, id), err)
}

// findHost returns the host with the given ID. It also finds missing hosts, because operators usually shut down a
// compromised host before revoking it.
func (h *Handler) findHost(ctx context.Context, id string) (member.Member, bool) {
	for _, m := range h.hostList(ctx).Hosts {
		if m.ID == id {
			return m, true
		}
	}
	return member.Member{}, false
}

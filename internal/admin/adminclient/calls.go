package adminclient

import (
	"bytes"
	"context"
	"net/url"
	"strconv"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// Status returns the status of the whole farm. timeout is how long members have to respond; 0 selects the node's
// default.
func (c *Client) Status(ctx context.Context, timeout time.Duration) (adminapi.FarmStatus, error) {
	return c.status(ctx, url.Values{}, timeout)
}

// BriefStatus is like Status, but lists at most adminapi.MaxBriefMembers members, chosen by FarmStatus.Worst. The
// totals and warnings still cover all members.
func (c *Client) BriefStatus(ctx context.Context, timeout time.Duration) (adminapi.FarmStatus, error) {
	return c.status(ctx, url.Values{"brief": {"true"}}, timeout)
}

func (c *Client) status(ctx context.Context, params url.Values, timeout time.Duration) (adminapi.FarmStatus, error) {
	if timeout > 0 {
		params.Set("timeout", timeout.String())
	}
	return get[adminapi.FarmStatus](ctx, c, "/v1/status?"+params.Encode(), timeout)
}

// Node returns the status of the node.
func (c *Client) Node(ctx context.Context, timeout time.Duration) (adminapi.NodeStatus, error) {
	s, err := get[adminapi.NodeResponse](ctx, c, "/v1/node", timeout)
	return s.NodeStatus, err
}

// Members returns the members known to the node.
func (c *Client) Members(ctx context.Context, timeout time.Duration) (adminapi.MemberList, error) {
	return get[adminapi.MemberList](ctx, c, "/v1/members", timeout)
}

// Version returns the node's software version.
func (c *Client) Version(ctx context.Context, timeout time.Duration) (adminapi.Version, error) {
	return get[adminapi.Version](ctx, c, "/v1/version", timeout)
}

// CatalogStatus returns the node's view of the catalog.
func (c *Client) CatalogStatus(ctx context.Context, timeout time.Duration) (adminapi.CatalogStatus, error) {
	return get[adminapi.CatalogStatus](ctx, c, "/v1/catalog", timeout)
}

// RestoreCatalog replaces the farm's catalog, using the source that opts specifies.
func (c *Client) RestoreCatalog(ctx context.Context, opts adminapi.Restore) (adminapi.RestoreReport, error) {
	query := url.Values{}
	var size int64
	switch {
	case opts.Backup != nil:
		query.Set("source", adminapi.RestoreBackup)
		size = -1
	case opts.PreRotation:
		query.Set("source", adminapi.RestorePreRotation)
	case opts.Empty:
		query.Set("source", adminapi.RestoreEmpty)
	}

	setFlag(query, "force", opts.Force)
	return post[adminapi.RestoreReport](ctx, c, "/v1/catalog/restore?"+query.Encode(), opts.Backup, size)
}

// CollectGarbage removes hosted blobs that no manifest needs. With dryRun it only reports them.
func (c *Client) CollectGarbage(ctx context.Context, dryRun bool) (adminapi.GarbageReport, error) {
	query := url.Values{}
	setFlag(query, "dry_run", dryRun)
	return post[adminapi.GarbageReport](ctx, c, "/v1/gc?"+query.Encode(), nil, 0)
}

// FarmCA returns the certificates of the farm's CA.
func (c *Client) FarmCA(ctx context.Context, timeout time.Duration) (adminapi.FarmCA, error) {
	if err := c.RequireSocket(); err != nil {
		return adminapi.FarmCA{}, err
	}
	return get[adminapi.FarmCA](ctx, c, "/v1/trust/ca", timeout)
}

// CreateToken returns a new agent token, or the server token if server is true. expires is how long an agent token can
// be used to join the farm; 0 means no limit.
func (c *Client) CreateToken(ctx context.Context, server bool, expires time.Duration) (adminapi.NewToken, error) {
	query := url.Values{}
	setFlag(query, "server", server)
	if expires != 0 {
		query.Set("expires", expires.String())
	}
	return post[adminapi.NewToken](ctx, c, "/v1/trust/tokens?"+query.Encode(), nil, 0)
}

// RotateTokens returns successor tokens for the farm. It does not change the farm.
func (c *Client) RotateTokens(ctx context.Context) (adminapi.SuccessorTokens, error) {
	return post[adminapi.SuccessorTokens](ctx, c, "/v1/trust/rotation", nil, 0)
}

// FinishRotation retires the farm's previous tokens. Set force to lock out the hosts that have not switched.
func (c *Client) FinishRotation(ctx context.Context, force bool) (adminapi.FinishedRotation, error) {
	query := url.Values{}
	setFlag(query, "force", force)
	return post[adminapi.FinishedRotation](ctx, c, "/v1/trust/rotation/finish?"+query.Encode(), nil, 0)
}

// RevokeToken revokes an agent token, and all agents that have joined with it.
func (c *Client) RevokeToken(ctx context.Context, id string) (adminapi.Revocation, error) {
	return post[adminapi.Revocation](ctx, c, "/v1/trust/tokens/revoke"+idQuery(id), nil, 0)
}

// RevokeNode revokes the agent with the given ID. Set force to revoke a node that is no longer in the host list or that
// claims to be a server.
func (c *Client) RevokeNode(ctx context.Context, node string, force bool) (adminapi.Revocation, error) {
	query := url.Values{"id": {node}}
	setFlag(query, "force", force)
	return post[adminapi.Revocation](ctx, c, "/v1/trust/nodes/revoke?"+query.Encode(), nil, 0)
}

// Users returns the names of the users of hosted repositories.
func (c *Client) Users(ctx context.Context, timeout time.Duration) (adminapi.UserList, error) {
	return get[adminapi.UserList](ctx, c, "/v1/users", timeout)
}

// Events returns the recorded changes that q selects.
func (c *Client) Events(ctx context.Context, q adminapi.EventQuery) (adminapi.EventList, error) {
	params := url.Values{"image": {q.Image}, "user": {q.User}}
	if !q.Since.IsZero() {
		params.Set("since", q.Since.Format(time.RFC3339Nano))
	}
	if q.Limit > 0 {
		params.Set("limit", strconv.Itoa(q.Limit))
	}
	return get[adminapi.EventList](ctx, c, "/v1/audit?"+params.Encode(), eventsTimeout)
}

// eventsTimeout allows for the largest list of events, and for the server's wait for a quorum.
const eventsTimeout = time.Minute

// UsersThrough returns the names of the users who logged in through the given node in the last 30 days. If the node has
// been compromised, the attacker may know these users' passwords.
func (c *Client) UsersThrough(ctx context.Context, node string, timeout time.Duration) (adminapi.UserList, error) {
	return get[adminapi.UserList](ctx, c, "/v1/users?"+url.Values{"node": {node}}.Encode(), timeout)
}

// SetUsers adds users or changes their passwords, and returns all users. htpasswd contains one "user:hash" line per
// user, where hash is a bcrypt hash.
func (c *Client) SetUsers(ctx context.Context, htpasswd []byte) (adminapi.UserList, error) {
	return post[adminapi.UserList](ctx, c, "/v1/users", bytes.NewReader(htpasswd), int64(len(htpasswd)))
}

// RemoveUser removes a user and returns the remaining users.
func (c *Client) RemoveUser(ctx context.Context, name string) (adminapi.UserList, error) {
	return post[adminapi.UserList](ctx, c, "/v1/users/remove"+idQuery(name), nil, 0)
}

// Permissions returns the access policy.
func (c *Client) Permissions(ctx context.Context, timeout time.Duration) (adminapi.Permissions, error) {
	return get[adminapi.Permissions](ctx, c, "/v1/users/permissions", timeout)
}

// SetPermissions replaces the access policy. An empty document disables access control.
func (c *Client) SetPermissions(ctx context.Context, document []byte) (adminapi.Permissions, error) {
	return post[adminapi.Permissions](ctx, c, "/v1/users/permissions", bytes.NewReader(document), int64(len(document)))
}

// setFlag adds a Boolean parameter to query if it is enabled. Requests must omit unused options, because an older node
// rejects parameters that it does not recognize.
func setFlag(query url.Values, name string, enabled bool) {
	if enabled {
		query.Set(name, "true")
	}
}

func idQuery(id string) string { return "?" + url.Values{"id": {id}}.Encode() }

// Hosts returns the hosts of the farm, including missing ones.
func (c *Client) Hosts(ctx context.Context, timeout time.Duration) (adminapi.HostList, error) {
	return get[adminapi.HostList](ctx, c, "/v1/hosts", timeout)
}

// RemoveNode removes a permanently lost host and returns the remaining hosts.
func (c *Client) RemoveNode(ctx context.Context, id string) (adminapi.HostList, error) {
	return post[adminapi.HostList](ctx, c, "/v1/nodes/remove"+idQuery(id), nil, 0)
}

// DrainNode starts draining the given node, or returns it to service if cancel is set. An empty id selects the node
// that c is connected to. DrainNode does not wait for completion; poll DrainProgress before shutting down the host.
func (c *Client) DrainNode(ctx context.Context, id string, cancel bool) (adminapi.NodeDrain, error) {
	query := drainQuery(id)
	setFlag(query, "cancel", cancel)
	return post[adminapi.NodeDrain](ctx, c, "/v1/nodes/drain?"+query.Encode(), nil, 0)
}

// DrainProgress returns the progress of a node's drain.
func (c *Client) DrainProgress(ctx context.Context, id string, timeout time.Duration) (adminapi.NodeDrain, error) {
	return get[adminapi.NodeDrain](ctx, c, "/v1/nodes/drain?"+drainQuery(id).Encode(), timeout)
}

func drainQuery(id string) url.Values {
	if id == "" {
		return url.Values{}
	}
	return url.Values{"id": {id}}
}

// Probe asks the node to test its connections to members and upstreams, and returns the results.
func (c *Client) Probe(ctx context.Context) (adminapi.Probes, error) {
	return get[adminapi.Probes](ctx, c, "/v1/doctor", 2*adminapi.ProbeTimeout)
}

// EngineOrders sends a p2pengine status report and returns the node's instructions. It blocks for up to
// p2pengineapi.MaxWait.
func (c *Client) EngineOrders(ctx context.Context, r p2pengineapi.Report) (p2pengineapi.Orders, error) {
	response, err := postJSON[adminapi.OrdersResponse](ctx, c, "/v1/engine", r)
	return response.Orders, err
}

// RunImageCommand runs an image command on the node, and returns the result.
func (c *Client) RunImageCommand(
	ctx context.Context, command imageapi.Command, q imageapi.Request,
) (adminapi.ImageResult, error) {
	return postJSON[adminapi.ImageResult](ctx, c, "/v1/images/"+string(command), q)
}

func layerParams(q p2pengineapi.LayerQuery) string {
	return "?" + url.Values{
		"image":     {q.Image},
		"digest":    {q.Digest.String()},
		"original":  {strconv.FormatBool(q.Original)},
		"hard_link": {strconv.FormatBool(q.HardLink)},
	}.Encode()
}

// LayerMounted tells the node that the snapshotter has mounted a layer.
func (c *Client) LayerMounted(ctx context.Context, q p2pengineapi.LayerQuery) error {
	_, err := post[adminapi.Document](ctx, c, "/v1/engine/mounted"+layerParams(q), nil, 0)
	return err
}

// Farm returns the identifier of the node's farm (see p2pengineapi.Layer.Farm), or "" if the node has no token yet.
func (c *Client) Farm(ctx context.Context) (string, error) {
	response, err := get[adminapi.FarmResponse](ctx, c, "/v1/engine/farm", 0)
	return response.Farm, err
}

// Pulls returns a member's recent pulls. An empty memberID selects the connected node. q.Private is ignored, because
// the node decides which image names the client may see.
func (c *Client) Pulls(
	ctx context.Context, memberID string, q pulls.Query, timeout time.Duration,
) (adminapi.PullList, error) {
	return get[adminapi.PullList](ctx, c,
		"/v1/pulls?"+url.Values{"node": {memberID}, "id": {q.ID}, "image": {q.Image}}.Encode(), timeout)
}

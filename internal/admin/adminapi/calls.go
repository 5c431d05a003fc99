package adminapi

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/url"
	"strconv"
	"time"
)

// Status returns the status of the whole farm. Members may take timeout to answer; 0 leaves the choice to the node.
func (c *Client) Status(ctx context.Context, timeout time.Duration) (FarmStatus, error) {
	path := statusPath
	if timeout > 0 {
		path += "?timeout=" + timeout.String()
	}
	return get[FarmStatus](ctx, c, path, timeout)
}

// Node returns the status of the node.
func (c *Client) Node(ctx context.Context, timeout time.Duration) (NodeStatus, error) {
	s, err := get[nodeDocument](ctx, c, nodePath, timeout)
	return s.NodeStatus, err
}

// Members returns the members that the node knows.
func (c *Client) Members(ctx context.Context, timeout time.Duration) (MemberList, error) {
	return get[MemberList](ctx, c, membersPath, timeout)
}

// Version returns the release of the node.
func (c *Client) Version(ctx context.Context, timeout time.Duration) (Version, error) {
	return get[Version](ctx, c, versionPath, timeout)
}

// InitFarm makes the node the first one of a farm, and returns what other nodes need to join it. The node refuses when it
// or a host in its join setting already belongs to a farm with other nodes. trusted is how many nodes of the new farm
// become trusted, this one included, or 0 for the default.
func (c *Client) InitFarm(ctx context.Context, trusted int) (Invitation, error) {
	query := url.Values{}
	if trusted > 0 {
		query.Set("trusted", strconv.Itoa(trusted))
	}
	return post[Invitation](ctx, c, initPath+"?"+query.Encode(), nil, 0)
}

// LeaveFarm removes the node from its farm. The node then restarts like a new one. Without force, it refuses when hosted
// content would be lost.
func (c *Client) LeaveFarm(ctx context.Context, force bool) error {
	_, err := post[Document](ctx, c, leavePath+"?force="+strconv.FormatBool(force), nil, 0)
	return err
}

// CatalogStatus returns the state of the catalog as the node knows it.
func (c *Client) CatalogStatus(ctx context.Context, timeout time.Duration) (CatalogStatus, error) {
	return get[CatalogStatus](ctx, c, catalogPath, timeout)
}

// RestoreCatalog replaces the catalog by a backup of size bytes, -1 when unknown, and returns the new state. Without
// force, the node refuses to replace a catalog that works. It also refuses while a trusted node does not answer, unless lost
// has its id.
func (c *Client) RestoreCatalog(ctx context.Context, backup io.Reader, size int64, force bool, lost ...string) (CatalogStatus, error) {
	query := url.Values{"force": {strconv.FormatBool(force)}, "lost": lost}
	return post[CatalogStatus](ctx, c, restorePath+"?"+query.Encode(), backup, size)
}

// RecoverCatalog replaces the catalog by one that is rebuilt from the hosted manifests on all members. What only one member
// has is left out, unless the member is trusted or in r.Accept. The node refuses to replace a catalog that works, and to create
// one without the farm's users and rights, unless r allows it. lost is as in RestoreCatalog.
func (c *Client) RecoverCatalog(ctx context.Context, r Recovery, lost ...string) (RecoveryReport, error) {
	query := url.Values{
		"force": {strconv.FormatBool(r.Force)}, "without_users": {strconv.FormatBool(r.WithoutUsers)}, "accept": r.Accept, "lost": lost,
	}
	return post[RecoveryReport](ctx, c, recoverPath+"?"+query.Encode(), nil, 0)
}

// BootstrapCatalog replaces the catalog by the replica of the node, and returns the new state. The node refuses to
// replace a catalog that works. lost is as in RestoreCatalog.
func (c *Client) BootstrapCatalog(ctx context.Context, lost ...string) (CatalogStatus, error) {
	return post[CatalogStatus](ctx, c, bootstrapPath+"?"+url.Values{"lost": lost}.Encode(), nil, 0)
}

// CollectGarbage removes hosted blobs that no manifest needs. With dryRun it only reports them.
func (c *Client) CollectGarbage(ctx context.Context, dryRun bool) (GarbageReport, error) {
	return post[GarbageReport](ctx, c, gcPath+"?dry_run="+strconv.FormatBool(dryRun), nil, 0)
}

// Trust returns the trust state of the farm as the node knows it.
func (c *Client) Trust(ctx context.Context, timeout time.Duration) (TrustStatus, error) {
	return get[TrustStatus](ctx, c, trustPath, timeout)
}

// FarmCA returns the certificates of the farm's CA.
func (c *Client) FarmCA(ctx context.Context, timeout time.Duration) (FarmCA, error) {
	return get[FarmCA](ctx, c, caPath, timeout)
}

// NewCA makes the node create a CA that is to replace the farm's present one. Sign the lists in the result with the farm's
// root key, and call ReplaceCA on the same node.
func (c *Client) NewCA(ctx context.Context) (CALists, error) {
	return post[CALists](ctx, c, newCAPath, nil, 0)
}

// ReplaceCA replaces the farm's CA by the one that NewCA has made. signed is the result of NewCA with signatures.
func (c *Client) ReplaceCA(ctx context.Context, signed CALists) (TrustStatus, error) {
	body, err := json.Marshal(signed)
	if err != nil {
		return TrustStatus{}, fmt.Errorf("encode the lists of CAs: %w", err)
	}
	return post[TrustStatus](ctx, c, replaceCAPath, bytes.NewReader(body), int64(len(body)))
}

// RotateGossipKey replaces the key that encrypts gossip. It returns when all members have the new key.
func (c *Client) RotateGossipKey(ctx context.Context) (TrustStatus, error) {
	return post[TrustStatus](ctx, c, rotateKeyPath, nil, 0)
}

// Tokens returns the valid join tokens without their secrets.
func (c *Client) Tokens(ctx context.Context, timeout time.Duration) (TokenList, error) {
	return get[TokenList](ctx, c, tokensPath, timeout)
}

// CreateToken creates a join token that expires after ttl and that the given number of nodes can use. If trusted is
// true, these nodes become trusted.
func (c *Client) CreateToken(ctx context.Context, ttl time.Duration, uses int, trusted bool) (NewToken, error) {
	query := url.Values{"ttl": {ttl.String()}, "uses": {strconv.Itoa(uses)}, "trusted": {strconv.FormatBool(trusted)}}
	return post[NewToken](ctx, c, tokensPath+"?"+query.Encode(), nil, 0)
}

// RevokeToken makes a join token invalid, and returns the remaining tokens.
func (c *Client) RevokeToken(ctx context.Context, id string) (TokenList, error) {
	return post[TokenList](ctx, c, revokeTokenPath+idQuery(id), nil, 0)
}

// RevokeNode excludes a node from the farm. The result says what else was undone.
func (c *Client) RevokeNode(ctx context.Context, id string) (NodeRevocation, error) {
	return post[NodeRevocation](ctx, c, revokeNodePath+idQuery(id), nil, 0)
}

// ReadmitNode lets a revoked node join again, with a new token.
func (c *Client) ReadmitNode(ctx context.Context, id string) (TrustStatus, error) {
	return post[TrustStatus](ctx, c, readmitNodePath+idQuery(id), nil, 0)
}

// SetTrusted gives a node the right to vote, or takes it away when trusted is false.
func (c *Client) SetTrusted(ctx context.Context, id string, trusted bool) (TrustStatus, error) {
	return post[TrustStatus](ctx, c, trustNodePath+idQuery(id)+"&remove="+strconv.FormatBool(!trusted), nil, 0)
}

// Users returns the names of the users of hosted repositories.
func (c *Client) Users(ctx context.Context, timeout time.Duration) (UserList, error) {
	return get[UserList](ctx, c, usersPath, timeout)
}

// UsersThrough returns the names of the users who have logged in through a node in the last 30 days. Somebody who has broken into that
// host may know their passwords.
func (c *Client) UsersThrough(ctx context.Context, node string, timeout time.Duration) (UserList, error) {
	return get[UserList](ctx, c, usersPath+"?"+url.Values{"node": {node}}.Encode(), timeout)
}

// SetUsers adds users or changes their passwords, and returns all users. htpasswd has a line of user:hash for each, with hashes of
// bcrypt.
func (c *Client) SetUsers(ctx context.Context, htpasswd []byte) (UserList, error) {
	return post[UserList](ctx, c, usersPath, bytes.NewReader(htpasswd), int64(len(htpasswd)))
}

// RemoveUser removes a user, and returns the remaining ones.
func (c *Client) RemoveUser(ctx context.Context, name string) (UserList, error) {
	return post[UserList](ctx, c, removeUserPath+idQuery(name), nil, 0)
}

// Rights returns the document that says what users may do.
func (c *Client) Rights(ctx context.Context, timeout time.Duration) (Rights, error) {
	return get[Rights](ctx, c, rightsPath, timeout)
}

// SetRights replaces the document that says what users may do. An empty document ends access control: no login is needed any more.
func (c *Client) SetRights(ctx context.Context, document []byte) (Rights, error) {
	return post[Rights](ctx, c, rightsPath, bytes.NewReader(document), int64(len(document)))
}

// idQuery returns the query of a URL with the parameter id.
func idQuery(id string) string { return "?" + url.Values{"id": {id}}.Encode() }

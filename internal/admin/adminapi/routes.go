package adminapi

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/pprof"
	"runtime"
	"time"

	"github.com/pullonce/pullonce/internal/version"
)

// The paths of the API. Handler and Client share them.
const (
	statusPath      = "/v1/status"
	nodePath        = "/v1/node"
	membersPath     = "/v1/members"
	versionPath     = "/v1/version"
	initPath        = "/v1/farm/init"
	leavePath       = "/v1/farm/leave"
	catalogPath     = "/v1/catalog"
	backupPath      = "/v1/catalog/backup"
	restorePath     = "/v1/catalog/restore"
	recoverPath     = "/v1/catalog/recover"
	bootstrapPath   = "/v1/catalog/bootstrap"
	gcPath          = "/v1/gc"
	trustPath       = "/v1/trust"
	caPath          = "/v1/trust/ca"
	newCAPath       = "/v1/trust/ca/new"
	replaceCAPath   = "/v1/trust/ca/replace"
	rotateKeyPath   = "/v1/trust/key/rotate"
	tokensPath      = "/v1/trust/tokens"
	revokeTokenPath = "/v1/trust/tokens/revoke"
	revokeNodePath  = "/v1/trust/nodes/revoke"
	readmitNodePath = "/v1/trust/nodes/readmit"
	trustNodePath   = "/v1/trust/nodes/trust"
	nodeIDsPath     = "/v1/nodes/ids"
	drainPath       = "/v1/nodes/drain"
	removeNodePath  = "/v1/nodes/remove"
	usersPath       = "/v1/users"
	removeUserPath  = "/v1/users/remove"
	rightsPath      = "/v1/users/rights"
	profilesPath    = "/debug/pprof/"
)

// routes returns all endpoints by method and path. GET endpoints also serve HEAD.
func (h *Handler) routes() map[string]endpoint {
	restore, setUsers, setRights := h.change(h.catalogChanges, h.restoreCatalog), h.change(h.trustChanges, h.setUsers), h.change(h.trustChanges, h.setRights)
	replaceCA := h.change(h.trustChanges, h.replaceCA)
	restore.hasBody, setUsers.hasBody, setRights.hasBody, replaceCA.hasBody = true, true, true, true
	users, rights := h.read(h.users), h.read(h.rights)
	users.operatorOnly, rights.operatorOnly = true, true // whoever guesses passwords needs names
	nodeIDs := h.read(h.nodeIDs)
	nodeIDs.operatorOnly = true // each request reads all records of nodes
	return map[string]endpoint{
		"GET /livez":  h.read(h.live),
		"GET /readyz": h.read(h.ready),

		"GET " + statusPath:  {serve: h.farmStatus},
		"GET " + pullsPath:   {serve: h.listPulls},
		"GET " + nodePath:    h.read(h.nodeStatus),
		"GET " + membersPath: h.read(h.members),
		"GET " + versionPath: h.read(h.version),
		"GET " + doctorPath:  {serve: h.probe},

		"POST " + initPath:  h.change(h.catalogChanges, h.initFarm),
		"POST " + leavePath: h.change(h.catalogChanges, h.leaveFarm),

		"GET " + catalogPath:    h.read(h.catalogStatus),
		"GET " + backupPath:     {operatorOnly: true, serve: h.backUpCatalog},
		"POST " + restorePath:   restore,
		"POST " + recoverPath:   h.change(h.catalogChanges, h.recoverCatalog),
		"POST " + bootstrapPath: h.change(h.catalogChanges, h.bootstrapCatalog),
		"POST " + gcPath:        h.change(h.catalogChanges, h.collectGarbage),

		"GET " + trustPath:        h.read(h.trustStatus),
		"GET " + caPath:           h.read(h.farmCA),
		"POST " + newCAPath:       h.change(h.trustChanges, h.newCA),
		"POST " + replaceCAPath:   replaceCA,
		"POST " + rotateKeyPath:   h.change(h.trustChanges, h.rotateGossipKey),
		"GET " + tokensPath:       h.read(h.tokens),
		"POST " + tokensPath:      h.change(h.trustChanges, h.createToken),
		"POST " + revokeTokenPath: h.change(h.trustChanges, h.revokeToken),
		"POST " + revokeNodePath:  h.change(h.trustChanges, h.revokeNode),
		"POST " + readmitNodePath: h.change(h.trustChanges, h.readmitNode),
		"POST " + trustNodePath:   h.change(h.trustChanges, h.trustNode),

		"GET " + nodeIDsPath:     nodeIDs,
		"GET " + drainPath:       h.read(h.drained),
		"POST " + drainPath:      h.change(h.trustChanges, h.drainNode),
		"POST " + removeNodePath: h.change(h.trustChanges, h.removeNode),

		"GET " + usersPath:       users,
		"POST " + usersPath:      setUsers,
		"POST " + removeUserPath: h.change(h.trustChanges, h.removeUser),
		"GET " + rightsPath:      rights,
		"POST " + rightsPath:     setRights,
	}
}

// health is the answer of /livez and /readyz.
type health struct {
	Document
	Status string `json:"status"`
}

// live answers /livez. It always succeeds: the process answers.
func (h *Handler) live(context.Context, *http.Request) (document, error) {
	return &health{Status: "live"}, nil
}

// ready answers /readyz. It fails with status 503 and the reason while the node cannot serve pulls.
func (h *Handler) ready(context.Context, *http.Request) (document, error) {
	if err := h.node.Ready(); err != nil {
		return nil, &Error{http.StatusServiceUnavailable, codeNotReady, err.Error()}
	}
	return &health{Status: "ready"}, nil
}

// farmStatus asks all members for their status and sends the result. At most maxFarmQueries such requests run at the
// same time. Further ones wait, and fail with status 503 when they have waited for too long. farmStatus also fails for
// an invalid timeout parameter, for a wrong admin token, and when the client disconnects.
func (h *Handler) farmStatus(w http.ResponseWriter, r *http.Request) error {
	timeout, err := durationParam(r, "timeout", h.cfg.AskTimeout, 10*time.Millisecond, h.cfg.MaxAskTimeout)
	if err != nil {
		return err
	}
	operator, err := h.mayKnowPrivateNames(w, r)
	if err != nil {
		return err
	}
	select {
	case h.farmQueries <- struct{}{}:
		defer func() { <-h.farmQueries }()
	case <-time.After(timeout + h.cfg.AskTimeout):
		return &Error{http.StatusServiceUnavailable, codeBusy, "too many requests for the status of the farm"}
	case <-r.Context().Done():
		return r.Context().Err()
	}
	s, err := QueryFarm(r.Context(), h.node, timeout)
	if err != nil {
		return err
	}
	if operator {
		s.Pins, s.HiddenPins = h.node.Pins(r.Context(), true)
	} else if !fromLoopback(r) {
		s.Pins, s.HiddenPins = nil, s.HiddenPins+len(s.Pins)
	}
	respond(w, s)
	return nil
}

// nodeDocument is the answer of /v1/node.
type nodeDocument struct {
	Document
	NodeStatus
}

// nodeStatus returns the status of this node alone.
func (h *Handler) nodeStatus(context.Context, *http.Request) (document, error) {
	s := h.node.NodeStatus()
	s.Served = s.Served.withHitRatio()
	return &nodeDocument{NodeStatus: s}, nil
}

// members returns the members that this node knows, without asking them.
func (h *Handler) members(context.Context, *http.Request) (document, error) {
	self := h.node.NodeStatus()
	return &MemberList{Farm: self.Farm, Self: self.ID, Members: sortedMembers(h.node)}, nil
}

// version returns the release of this node.
func (h *Handler) version(context.Context, *http.Request) (document, error) {
	return VersionOf(h.cfg.Version), nil
}

// VersionOf returns the version document of this program, with the given release.
func VersionOf(release string) *Version {
	return &Version{Document{SchemaVersion}, release, version.Protocol, runtime.Version()}
}

// initFarm makes the node the first one of a farm, and returns an Invitation. The parameter trusted is the number of
// nodes that become trusted; it is optional.
func (h *Handler) initFarm(ctx context.Context, r *http.Request) (document, error) {
	trusted, err := intParam(r, "trusted", 0, 1, maxTrusted)
	if err != nil {
		return nil, err
	}
	invitation, err := h.node.InitFarm(ctx, trusted)
	return &invitation, err
}

// leaveFarm removes this node from its farm and restarts it. It fails when the parameter force is invalid, or missing although hosted
// content would be lost.
func (h *Handler) leaveFarm(ctx context.Context, r *http.Request) (document, error) {
	force, err := boolParam(r, "force")
	if err != nil {
		return nil, err
	}
	return &Document{}, h.node.LeaveFarm(ctx, force)
}

// catalogStatus returns the state of the catalog as this node knows it, with advice for the operator.
func (h *Handler) catalogStatus(context.Context, *http.Request) (document, error) {
	s := h.node.CatalogStatus().assessed()
	return &s, nil
}

// restoreCatalog replaces the catalog by the backup in the request's body, and returns the new state of the catalog. It fails
// when the backup is invalid, and while the current catalog works, unless the parameter force is true. Like recoverCatalog and
// bootstrapCatalog, it also fails when a trusted node does not answer, unless the parameter lost names that node.
func (h *Handler) restoreCatalog(ctx context.Context, r *http.Request) (document, error) {
	force, err := boolParam(r, "force")
	if err != nil {
		return nil, err
	}
	if err := h.node.PrepareRepair(ctx, r.URL.Query()["lost"]); err != nil {
		_, _ = io.Copy(io.Discard, r.Body) // a client that is still sending would get a broken pipe instead of the answer
		return nil, err
	}
	if err := h.node.RestoreCatalog(ctx, r.Body, force); err != nil {
		return nil, err
	}
	return h.catalogStatus(ctx, r)
}

// recoverCatalog replaces the catalog by one that is rebuilt from the hosted manifests of all members, and returns a report. The parameter
// accept has the id of a member whose reports count like those of trusted nodes, and may be there several times. Without the parameter
// force, recoverCatalog fails while the current catalog works; without the parameter without_users, it fails when no node knows the farm's
// users and rights.
func (h *Handler) recoverCatalog(ctx context.Context, r *http.Request) (document, error) {
	force, err := boolParam(r, "force")
	if err != nil {
		return nil, err
	}
	withoutUsers, err := boolParam(r, "without_users")
	if err != nil {
		return nil, err
	}
	if err := h.node.PrepareRepair(ctx, r.URL.Query()["lost"]); err != nil {
		return nil, err
	}
	report, err := h.node.RecoverCatalog(ctx, Recovery{Force: force, WithoutUsers: withoutUsers, Accept: r.URL.Query()["accept"]})
	return &report, err
}

// bootstrapCatalog replaces the catalog by this node's replica, and returns its new state. It fails while the current catalog works.
func (h *Handler) bootstrapCatalog(ctx context.Context, r *http.Request) (document, error) {
	if err := h.node.PrepareRepair(ctx, r.URL.Query()["lost"]); err != nil {
		return nil, err
	}
	if err := h.node.BootstrapCatalog(ctx); err != nil {
		return nil, err
	}
	return h.catalogStatus(ctx, r)
}

// collectGarbage removes unused hosted blobs in the whole farm and returns a report. With the parameter dry_run it only
// reports them. Unlike other changes it stops when the client disconnects: a collection that stops halfway does no
// harm. It fails for an invalid parameter, and when the catalog has no quorum.
func (h *Handler) collectGarbage(_ context.Context, r *http.Request) (document, error) {
	dryRun, err := boolParam(r, "dry_run")
	if err != nil {
		return nil, err
	}
	report, err := h.node.CollectGarbage(r.Context(), dryRun)
	if err != nil {
		return nil, err
	}
	report.DryRun = dryRun
	report.summarize()
	return &report, nil
}

// trustStatus returns the farm's trust state as this node knows it.
func (h *Handler) trustStatus(context.Context, *http.Request) (document, error) {
	s := h.node.NodeStatus()
	return &TrustStatus{Self: s.ID, NodeTrust: s.Trust}, nil
}

// farmCA returns the certificates of the farm's CA. It fails when the farm has no CA of its own, or this node no farm.
func (h *Handler) farmCA(context.Context, *http.Request) (document, error) {
	pem, err := h.node.FarmCA()
	return &FarmCA{PEM: pem}, err
}

// newCA makes the node create a CA that is to replace the present one, and returns CALists. It fails when the farm has no CA of its own,
// when this node is no trusted voter, and without a quorum.
func (h *Handler) newCA(ctx context.Context, _ *http.Request) (document, error) {
	lists, err := h.node.NewCA(ctx)
	return &CALists{Lists: lists}, err
}

// replaceCA replaces the farm's CA. The body is the answer to newCA, with signatures. It returns the new trust state. It
// fails when the body is no such document, and when the node refuses.
func (h *Handler) replaceCA(ctx context.Context, r *http.Request) (document, error) {
	body, err := readSmallBody(r)
	if err != nil {
		return nil, err
	}
	var signed CALists
	if err := json.Unmarshal(body, &signed); err != nil {
		return nil, badRequest("the body is no list of CAs")
	}
	if err := h.node.ReplaceCA(ctx, signed.Lists); err != nil {
		return nil, err
	}
	return h.trustStatus(ctx, r)
}

// rotateGossipKey replaces the key that encrypts gossip, and returns the new trust state. It fails when the farm does not
// create its keys itself, and without a quorum.
func (h *Handler) rotateGossipKey(ctx context.Context, r *http.Request) (document, error) {
	if err := h.node.RotateGossipKey(ctx); err != nil {
		return nil, err
	}
	return h.trustStatus(ctx, r)
}

// tokens returns the valid join tokens without their secrets.
func (h *Handler) tokens(ctx context.Context, _ *http.Request) (document, error) {
	tokens, err := h.node.Tokens(ctx)
	return &TokenList{Tokens: tokens}, err
}

// createToken creates a token with which new nodes can join the farm, and returns it with its secret. The parameters
// ttl and uses limit it; by default it is valid for one hour and one node. With the parameter trusted, these nodes
// become trusted. createToken fails when a parameter is out of range, or when the node cannot create the token.
func (h *Handler) createToken(ctx context.Context, r *http.Request) (document, error) {
	ttl, err := durationParam(r, "ttl", time.Hour, time.Second, 30*24*time.Hour)
	if err != nil {
		return nil, err
	}
	uses, err := intParam(r, "uses", 1, 1, 10_000)
	if err != nil {
		return nil, err
	}
	trusted, err := boolParam(r, "trusted")
	if err != nil {
		return nil, err
	}
	token, err := h.node.CreateToken(ctx, ttl, uses, trusted)
	return &token, err
}

// revokeToken makes a join token invalid and returns the remaining ones. It fails when the parameter id names no token, in a
// trust mode without tokens, and without a quorum.
func (h *Handler) revokeToken(ctx context.Context, r *http.Request) (document, error) {
	id, err := tokenIDParam(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.RevokeToken(ctx, id); err != nil {
		return nil, err
	}
	return h.tokens(ctx, r)
}

// revokeNode excludes the node in the parameter id from the farm, and returns a NodeRevocation. It fails when the farm has no
// certificates, when this node is not trusted, and without a quorum.
func (h *Handler) revokeNode(ctx context.Context, r *http.Request) (document, error) {
	id, err := nodeIDParam(r)
	if err != nil {
		return nil, err
	}
	revocation, err := h.node.RevokeNode(ctx, id)
	s := h.node.NodeStatus()
	revocation.Self, revocation.NodeTrust = s.ID, s.Trust
	return &revocation, err
}

// readmitNode lets the revoked node in the parameter id join again, and returns the new trust state. The node needs a new join
// token. readmitNode fails for an invalid id and with the errors of Revocations.
func (h *Handler) readmitNode(ctx context.Context, r *http.Request) (document, error) {
	id, err := nodeIDParam(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.ReadmitNode(ctx, id); err != nil {
		return nil, err
	}
	return h.trustStatus(ctx, r)
}

// trustNode gives the node in the parameter id the right to vote, or takes it away when the parameter remove is true. It
// returns the new trust state. It fails when the node has never joined, and when the backend refuses.
func (h *Handler) trustNode(ctx context.Context, r *http.Request) (document, error) {
	id, err := nodeIDParam(r)
	if err != nil {
		return nil, err
	}
	remove, err := boolParam(r, "remove")
	if err != nil {
		return nil, err
	}
	if err := h.node.SetTrusted(ctx, id, !remove); err != nil {
		return nil, err
	}
	return h.trustStatus(ctx, r)
}

// profiles returns a handler for the profiles that `go tool pprof` requests.
func profiles() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc(profilesPath, pprof.Index)
	mux.HandleFunc(profilesPath+"cmdline", pprof.Cmdline)
	mux.HandleFunc(profilesPath+"profile", pprof.Profile)
	mux.HandleFunc(profilesPath+"symbol", pprof.Symbol)
	mux.HandleFunc(profilesPath+"trace", pprof.Trace)
	return mux
}

package catalog

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/peerid"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// An Authorizer checks the logins of clients and their rights in hosted repositories. The Catalog calls it only on voters. There
// it can read users and rights from the settings without the network: pass stale to Catalog.Setting.
type Authorizer interface {
	// Authorize returns nil when a client may perform the action on the hosted repository with that path. login is empty for
	// an anonymous client. node is the member that the client has sent its login to, so that failed logins can be limited for
	// each member. The error matches oci.ErrUnauthorized for a wrong or missing login, oci.ErrDenied for a user without the
	// right, or is a *access.TooManyLoginsError.
	Authorize(ctx context.Context, node string, login access.Credential, repository string, action access.Action) error
	// Grant returns everything that a login allows. login is empty for an anonymous client. node is the member that the client has sent
	// its login to. A wrong login is no error: see access.Grant. Grant fails when the users or rights cannot be read.
	Grant(ctx context.Context, node string, login access.Credential) (access.Grant, error)
}

// checkTrusted returns an error with code PermissionDenied unless the node that makes the call is trusted.
func (c *Catalog) checkTrusted(ctx context.Context) error {
	caller, _ := peerid.From(ctx)
	if !c.parts.Trusted(caller) {
		return status.Errorf(codes.PermissionDenied, "node %.64q is not trusted: run the command on a trusted node", caller)
	}
	return nil
}

// authorizeCommand returns nil when the node that makes the call may have the leader apply the action. A trusted node may
// do everything. Any other member may only change hosted names, and only what a client with that login may. The error is a
// gRPC status, see refusalStatus.
func (c *Catalog) authorizeCommand(ctx context.Context, login string, do state.Action) error {
	untrusted := c.checkTrusted(ctx)
	if untrusted == nil {
		return nil
	}
	repository, action := permissionFor(do)
	if action == 0 {
		return untrusted
	}
	credential, err := parseLogin(login)
	if err != nil {
		return err
	}
	caller, _ := peerid.From(ctx)
	if err := c.parts.Authorizer.Authorize(ctx, caller, credential, repository, action); err != nil {
		return refusalStatus(err)
	}
	return wireError(ctx.Err()) // a revocation during the check has closed the member's connection
}

// errRedefines means that an ordinary member has tried to change the description of a stored manifest or blob.
var errRedefines = fmt.Errorf("%w: the repository has this digest with another description, which only a trusted node may change", oci.ErrDenied)

// maxMemberTags is how many tags an ordinary member may set in one command. The record of the push must fit into one setting.
const maxMemberTags = 400

// checkOrdinary returns nil when an ordinary member may apply the action to v. It fails with oci.ErrTooLarge for more than
// maxMemberTags tags, with errRedefines, and with the Observer's refusal. The caller must read v after the check of the login: the
// member can delay that check until somebody else has pushed the digest.
func (c *Catalog) checkOrdinary(v View, do Action) error {
	if put, ok := do.(PutManifest); ok && len(put.Tags) > maxMemberTags {
		return fmt.Errorf("%w: %d tags, the limit is %d", oci.ErrTooLarge, len(put.Tags), maxMemberTags)
	}
	if redefines(v, do) {
		return errRedefines
	}
	return c.check(v, do)
}

// memberBytes is how many bytes of commands an ordinary member may write at once, and again each day. That is enough for about 2,000
// pushes.
const memberBytes = 8 << 20

// memberRate is memberBytes a day, in bytes a second.
const memberRate = rate.Limit(memberBytes) / (24 * 60 * 60)

// ErrTooManyWrites means that this node is an ordinary member and has written as much as it may in a day.
var ErrTooManyWrites = errors.New("this node has changed too many hosted names today: use a trusted node")

// limitMember charges commandBytes to the calling node's daily quota (memberBytes), and fails when too little is left. Trusted
// nodes have no quota. Every voter keeps the whole catalog in memory, which a member could otherwise fill. The error is a gRPC
// status, from which refusalOf makes ErrTooManyWrites.
func (c *Catalog) limitMember(ctx context.Context, commandBytes int) error {
	caller, _ := peerid.From(ctx)
	if c.parts.Trusted(caller) {
		return nil
	}
	limit, _ := c.limits.LoadOrStore(caller, rate.NewLimiter(memberRate, memberBytes))
	if !limit.(*rate.Limiter).AllowN(time.Now(), commandBytes) {
		return status.Error(codes.Aborted, ErrTooManyWrites.Error())
	}
	return nil
}

// parseLogin parses the credential of a call. An empty text is an anonymous client. The error has code Unauthenticated.
func parseLogin(text string) (access.Credential, error) {
	if text == "" {
		return "", nil
	}
	credential, err := access.ParseCredential(text)
	if err != nil {
		return "", status.Error(codes.Unauthenticated, err.Error())
	}
	return credential, nil
}

// permissionFor returns the repository that an action changes, and which permission a client needs there. It returns 0 for
// an action that no client may cause: a change of settings, pins or tombstones.
func permissionFor(do state.Action) (repository string, needed access.Action) {
	switch do := do.(type) {
	case PutManifest:
		return do.Repository, access.Write
	case PutTag:
		return do.Repository, access.Write
	case LinkBlob:
		return do.Repository, access.Write
	case DeleteTag:
		return do.Repository, access.Delete
	case DeleteManifest:
		return do.Repository, access.Delete
	case UnlinkBlob:
		return do.Repository, access.Delete
	}
	return "", 0
}

// redefines reports whether an action changes the description of a manifest or blob that v already has, such as its size, media
// type or blobs. A false description would make the image useless, like a deletion.
func redefines(v View, do state.Action) bool {
	switch do := do.(type) {
	case LinkBlob:
		old, ok := v.Link(do.Repository, do.Digest)
		return ok && old.Size != do.Size
	case PutManifest:
		old, ok := v.Manifest(do.Repository, do.Descriptor.Digest)
		if !ok {
			return false
		}
		was, now := old.Descriptor, do.Descriptor
		isNew := func(d oci.Digest) bool { return !slices.Contains(old.Blobs, d) }
		return slices.ContainsFunc(slices.Concat(do.Blobs, do.Optional), isNew) ||
			was.MediaType != now.MediaType || was.Size != now.Size || was.ArtifactType != now.ArtifactType ||
			old.Subject != do.Subject || !old.Subject.IsZero() && !maps.Equal(old.Annotations, do.Annotations)
	}
	return false
}

// refusalStatus converts an error of an Authorizer to a gRPC status, from which refusalOf makes an equal error on the node that
// made the call. It returns nil for nil. An error that is no refusal gets code Internal, or the code of a context error.
func refusalStatus(err error) error {
	busy, tooMany := errors.AsType[*access.TooManyLoginsError](err)
	switch {
	case err == nil:
		return nil
	case tooMany:
		s := status.New(codes.ResourceExhausted, err.Error())
		if detailed, err := s.WithDetails(durationpb.New(busy.RetryAfter)); err == nil {
			s = detailed
		}
		return s.Err()
	case errors.Is(err, oci.ErrUnauthorized):
		return status.Error(codes.Unauthenticated, err.Error())
	case errors.Is(err, oci.ErrDenied):
		return status.Error(codes.PermissionDenied, err.Error())
	}
	return wireError(err)
}

// refusalOf returns why another node refused a call, or nil when err has another reason, such as a lost connection. Asking
// again does not help. The result matches oci.ErrUnauthorized, oci.ErrDenied or ErrTooManyWrites, or is a *access.TooManyLoginsError.
func refusalOf(err error) error {
	s := status.Convert(err)
	switch s.Code() {
	case codes.Unauthenticated:
		return fmt.Errorf("%w: %s", oci.ErrUnauthorized, s.Message())
	case codes.PermissionDenied:
		return fmt.Errorf("%w: %s", oci.ErrDenied, s.Message())
	case codes.Aborted: // gRPC itself does not use it
		return ErrTooManyWrites
	case codes.ResourceExhausted:
		for _, detail := range s.Details() {
			if wait, ok := detail.(*durationpb.Duration); ok {
				return &access.TooManyLoginsError{RetryAfter: wait.AsDuration()}
			}
		}
	}
	return nil
}

// loginPatience bounds a call of Grant. Hashing a password takes a part of a second, and longer while others log in.
const loginPatience = 8 * time.Second

// Grant returns what the login of a client of this node allows on hosted repositories. login is empty for an anonymous client. A voter
// answers: this node if it is one, and then isLocal is true, otherwise the leader or another voter. Voters that have missed a document
// of rights that this node has heard of are left out. A wrong login is no error: see access.Grant.
//
// The error is ErrNoQuorum when no voter answers within 8 s. Grant also fails when a voter cannot read the users or rights. Any error
// also matches access.ErrControlled if this node has heard of new rights since the last answer without access control.
func (c *Catalog) Grant(ctx context.Context, login access.Credential) (g access.Grant, isLocal bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, loginPatience)
	defer cancel()
	for {
		known := c.rightsIndex()
		g, err = c.grantHere(ctx, c.local.current(), c.cfg.Node, login, known)
		if isLocal = !errors.Is(err, errMayLackRights); !isLocal {
			g, err = c.grantAtVoter(ctx, login)
		}
		if err != nil || !g.Open {
			break
		}
		// Rights that this node has heard of meanwhile may be newer than the answer, or removed long ago. Only a second answer tells.
		if c.rightsIndex() == known {
			c.openAt.Store(known)
			break
		}
	}
	if err != nil && c.rightsIndex() > 0 && c.rightsIndex() != c.openAt.Load() {
		err = fmt.Errorf("%w: %w", access.ErrControlled, err)
	}
	return g, isLocal, err
}

// grantAtVoter returns the Grant of another voter for a login, and records the newest rights that this voter knows. It fails as Grant does.
func (c *Catalog) grantAtVoter(ctx context.Context, login access.Credential) (g access.Grant, err error) {
	err = c.atAnyVoter(ctx, func(ctx context.Context, client catalogpb.CatalogClient, catalog string) (*catalogpb.Redirect, error) {
		reply, err := client.Grant(ctx, &catalogpb.GrantRequest{Catalog: catalog, Credential: string(login), RightsIndex: c.rightsIndex()})
		if err == nil && reply.GetRedirect() == nil {
			c.rights.raise(catalog, reply.GetRightsIndex())
			err = json.Unmarshal(reply.GetGrant(), &g)
		}
		return reply.GetRedirect(), callError(err, errNotLeader)
	})
	return g, err
}

// errMayLackRights means that this node must not answer for logins, because it may lack the farm's users and rights.
var errMayLackRights = errors.New("this node has no vote, or has missed a change of the rights")

// grantHere returns the Authorizer's Grant for a login that a client has sent to node, or the Authorizer's error. known is the
// rightsIndex of that node. grantHere asks the Authorizer again when the rights or the user change during the call.
//
// It fails with errMayLackRights when r is nil or has no vote. It also does so when r is behind known, this node's rightsIndex or
// its stamps. A leader with a quorum answers even then, so that a wrong index locks nobody out.
func (c *Catalog) grantHere(ctx context.Context, r *replica, node string, login access.Credential, known uint64) (access.Grant, error) {
	if r == nil || !r.votes() {
		return access.Grant{}, errMayLackRights
	}
	for {
		own := c.rightsIndex()
		if r.machine.View().Index() < max(known, own) {
			if _, err := r.read(ctx); err != nil {
				return access.Grant{}, errMayLackRights
			}
		}
		// The Authorizer may wait for a leader or for other logins. Users and rights can change meanwhile.
		before := r.machine.View()
		g, err := c.parts.Authorizer.Grant(ctx, node, login)
		if err != nil {
			return g, err
		}
		g.Basis = access.Basis{Catalog: r.catalog, Index: before.Index(), Stamps: grantStamps(before, g.User)}
		if c.IsOutdated(&g) {
			if _, err := r.read(ctx); err != nil {
				return access.Grant{}, errMayLackRights
			}
		}
		if slices.Equal(g.Basis.Stamps, grantStamps(r.machine.View(), g.User)) && (!g.Open || c.rightsIndex() == own) {
			return g, nil
		}
	}
}

// Grant checks the login of a client of the calling node. The reply has an access.Grant as JSON. It has a redirect instead when this
// node may lack the farm's users or rights, see grantHere. Grant fails with code Unauthenticated for a malformed login, and when the
// users or rights cannot be read.
func (s *server) Grant(ctx context.Context, p *catalogpb.GrantRequest) (*catalogpb.GrantReply, error) {
	r := s.catalog.local.current()
	if r == nil || r.catalog != p.GetCatalog() {
		return &catalogpb.GrantReply{Redirect: s.catalog.redirectOf(errNotLeader)}, nil
	}
	login, err := parseLogin(p.GetCredential())
	if err != nil {
		return nil, err
	}
	caller, _ := peerid.From(ctx)
	g, err := s.catalog.grantHere(ctx, r, caller, login, p.GetRightsIndex())
	if errors.Is(err, errMayLackRights) {
		return &catalogpb.GrantReply{Redirect: s.catalog.redirectOf(errNotLeader)}, nil
	}
	if err != nil {
		return nil, wireError(err)
	}
	raw, err := json.Marshal(g)
	return &catalogpb.GrantReply{Grant: raw, RightsIndex: s.catalog.rightsIndex()}, err
}

// callError returns the error of a call to another node: nil, or the reason why the node refused it, or otherwise an error
// that matches kind.
func callError(err, kind error) error {
	if err == nil {
		return nil
	}
	if refusal := refusalOf(err); refusal != nil {
		return refusal
	}
	return fmt.Errorf("%w: %w", kind, err)
}

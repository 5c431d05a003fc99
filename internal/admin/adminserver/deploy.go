package adminserver

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/netip"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// Deployers authenticates users with deploy permission and finds the repositories that their requests affect.
type Deployers interface {
	// Deployer authenticates c; see access.Policy.Deployer. It returns ErrNotServer on an agent.
	Deployer(ctx context.Context, c auth.Caller, confirm bool) (access.Deployer, error)
	// Repositories returns the repositories that q affects, or ErrInvalid if q is invalid.
	Repositories(q imageapi.Request) ([]oci.Repository, error)
}

// maxDeployBytes limits the size of a deployer's request, because requests are stored in the audit log.
const maxDeployBytes = 64 << 10

var errNoPermission = errors.New("no permission to deploy")

// deployerKey is the context key for the access.Deployer of a request.
type deployerKey struct{}

func deployerOf(ctx context.Context) access.Deployer {
	d, _ := ctx.Value(deployerKey{}).(access.Deployer)
	return d
}

// deployRoutes returns the endpoints served when Config.Deployers is set. Commands listed here must not affect or
// reveal any repository outside Request.Images.
func (h *Handler) deployRoutes() map[string]endpoint {
	isChange := map[imageapi.Command]bool{
		imageapi.Warm:         true,
		imageapi.SetPin:       true,
		imageapi.Unpin:        true,
		imageapi.ReleaseHolds: true,
		imageapi.SetKeep:      true,
		imageapi.Unkeep:       true,
		imageapi.Progress:     false,
		imageapi.Inspect:      false,
		imageapi.History:      false,
		imageapi.Previous:     false,
	}

	images := h.imageRoutes()
	routes := map[string]endpoint{"GET /v1/hosts": h.forDeployers(read(h.hostNames), false)}
	for command, confirm := range isChange {
		route := "POST /v1/images/" + string(command)
		routes[route] = h.forDeployers(images[route], confirm)
	}
	return routes
}

// forDeployers wraps an endpoint so that only users with deploy permission can call it. If confirm is true, their
// credentials and permissions are verified with the catalog leader.
func (h *Handler) forDeployers(e endpoint, confirm bool) endpoint {
	return endpoint{hasBody: e.hasBody, params: e.params, serve: func(w http.ResponseWriter, r *http.Request) error {
		var caller auth.Caller
		// Treat malformed credentials as missing.
		caller.Authorization, _ = auth.ParseCredential(r.Header.Get("Authorization"))
		if from, err := netip.ParseAddrPort(r.RemoteAddr); err == nil {
			caller.Address = from.Addr()
		}

		deployer, err := h.cfg.Deployers.Deployer(r.Context(), caller, confirm)
		if err != nil {
			return authError(w, err)
		}

		ctx := audit.WithActor(r.Context(), audit.Actor{User: deployer.User, Host: h.cfg.Name})
		r = r.WithContext(context.WithValue(ctx, deployerKey{}, deployer))
		r.Body = http.MaxBytesReader(w, r.Body, maxDeployBytes)
		return e.serve(w, r)
	}}
}

// authError converts an error from Deployers.Deployer into an API error. For status 401 it also sets the
// WWW-Authenticate header.
func authError(w http.ResponseWriter, err error) error {
	if denial, ok := errors.AsType[*auth.UnauthorizedError](err); ok {
		w.Header().Set("WWW-Authenticate", `Basic realm="deploy"`)
		return newError(http.StatusUnauthorized, codeUnauthorized, denial.Message)
	}
	if denial, ok := errors.AsType[*auth.DeniedError](err); ok {
		return forbidden(denial.Message)
	}
	if _, ok := errors.AsType[*auth.TooManyLoginsError](err); ok {
		return newError(http.StatusTooManyRequests, codeBusy, err.Error())
	}
	return err
}

// checkDeployer returns an error unless the caller is an operator or is allowed to deploy all images in q.
func (h *Handler) checkDeployer(ctx context.Context, q imageapi.Request) error {
	if h.cfg.Deployers == nil {
		return nil
	}

	repos, err := h.cfg.Deployers.Repositories(q)
	if err != nil {
		return err
	}

	deployer := deployerOf(ctx)
	for _, repo := range repos {
		if !deployer.May(repo) {
			return fmt.Errorf("user %s has %w %s", deployer.User, errNoPermission, repo)
		}
	}
	return nil
}

// hostNames serves the host list to deployers, omitting everything except IDs and names. p2pctl needs the names to
// print a deployment's results.
func (h *Handler) hostNames(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	list := h.hostList(ctx)
	for i, m := range list.Hosts {
		list.Hosts[i] = member.Member{ID: m.ID, Name: m.Name}
	}
	list.Incomplete = ""
	return list, nil
}

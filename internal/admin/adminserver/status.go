package adminserver

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/pulls"
)

func (h *Handler) live(context.Context, *http.Request) (adminapi.Response, error) {
	return &adminapi.Health{Status: "live"}, nil
}

// ready serves /readyz. If the node is not ready, it returns status 503 with the reason.
func (h *Handler) ready(context.Context, *http.Request) (adminapi.Response, error) {
	if err := h.node.Ready(); err != nil {
		return nil, newError(http.StatusServiceUnavailable, codeNotReady, err.Error())
	}
	return &adminapi.Health{Status: "ready"}, nil
}

// farmStatus queries all members and responds with the farm's status. It omits pins that the client is not allowed to
// see. At most maxFarmQueries such requests run concurrently. Additional requests wait, and fail with status 503 if
// they time out.
func (h *Handler) farmStatus(w http.ResponseWriter, r *http.Request) error {
	timeout, err := durationParam(r, "timeout", adminapi.DefaultQueryTimeout, adminapi.MinQueryTimeout,
		adminapi.MaxQueryTimeout)
	if err != nil {
		return err
	}
	brief, err := boolParam(r, "brief")
	if err != nil {
		return err
	}

	operator, err := h.isOperator(w, r)
	if err != nil {
		return err
	}

	select {
	case h.farmQueries <- struct{}{}:
		defer func() { <-h.farmQueries }()
	case <-time.After(timeout + adminapi.DefaultQueryTimeout):
		return newError(http.StatusServiceUnavailable, codeBusy, "too many farm status requests; try again later")
	case <-r.Context().Done():
		return r.Context().Err()
	}

	var private Pulls
	if operator {
		private = h.node
	}
	s, err := queryFarm(r.Context(), h.node, private, timeout)
	if err != nil {
		return err
	}

	if brief {
		s.Members = s.Worst(adminapi.MaxBriefMembers)
		slices.SortFunc(s.Members, func(a, b adminapi.MemberStatus) int { return strings.Compare(a.ID, b.ID) })
	}

	if operator {
		s.Pins, s.HiddenPins = h.node.Pins(r.Context(), true)
		s.FormerBlocks = h.node.FormerBlocks()
	} else if !fromLoopback(r) {
		s.HiddenPins += len(s.Pins)
		s.Pins = nil
	}

	health.AddPinTags(s)
	respond(w, s)
	return nil
}

func (h *Handler) nodeStatus(context.Context, *http.Request) (adminapi.Response, error) {
	s := h.node.NodeStatus()
	s.Served = s.Served.WithHitRatio()
	return &adminapi.NodeResponse{NodeStatus: s}, nil
}

// members returns the members known to this node, without querying them.
func (h *Handler) members(context.Context, *http.Request) (adminapi.Response, error) {
	self := h.node.NodeStatus()
	members := slices.SortedFunc(slices.Values(h.node.Members()), byID)
	return &adminapi.MemberList{Self: self.ID, Members: members}, nil
}

func (h *Handler) version(context.Context, *http.Request) (adminapi.Response, error) {
	return adminapi.VersionOf(h.cfg.Version), nil
}

// A Prober tests the connections of a node.
type Prober interface {
	// Probe tests the connections to members and upstreams. A test fails if ctx is done before a response arrives.
	Probe(ctx context.Context) adminapi.Probes
}

func (h *Handler) probe(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	ctx, cancel := context.WithTimeout(ctx, adminapi.ProbeTimeout)
	defer cancel()
	p := h.node.Probe(ctx)
	for i := range p.Members {
		p.Members[i].Error = adminapi.Truncate(p.Members[i].Error)
	}
	return &p, nil
}

// Pulls gives access to the recent pulls of each host.
type Pulls interface {
	// Pulls returns the recent pulls of a member, which may be this node. It returns ErrUnknownID if there is no such
	// member, and another error if the member does not respond.
	Pulls(ctx context.Context, memberID string, q pulls.Query) ([]pulls.Pull, error)
}

// listPulls responds with a member's recent pulls. Image names are hidden from clients on other hosts. At most
// maxFarmQueries such requests run concurrently; additional requests wait.
func (h *Handler) listPulls(w http.ResponseWriter, r *http.Request) error {
	operator, err := h.isOperator(w, r)
	if err != nil {
		return err
	}

	return read(func(ctx context.Context, r *http.Request) (adminapi.Response, error) {
		select {
		case h.pullQueries <- struct{}{}:
			defer func() { <-h.pullQueries }()
		case <-ctx.Done():
			return nil, ctx.Err()
		}

		params := r.URL.Query()
		node := cmp.Or(params.Get("node"), h.node.NodeStatus().ID)
		list, err := h.node.Pulls(ctx, node,
			pulls.Query{ID: params.Get("id"), Image: params.Get("image"), Private: operator})
		if err != nil && !errors.Is(err, adminapi.ErrUnknownID) {
			name := member.NameReplacer(h.node.Members()).Replace(node)
			message := "node " + name + " is unreachable: " + adminapi.Truncate(err.Error())
			return nil, newError(http.StatusServiceUnavailable, codeUnreachable, message)
		}

		if !operator && !fromLoopback(r) {
			if params.Get("image") != "" {
				list = nil
			}
			for i := range list {
				list[i].HideImage()
			}
		}
		return &adminapi.PullList{Node: node, Pulls: list}, err
	}).serve(w, r)
}

// isOperator reports whether r arrived on the unix socket or carries the admin token. It returns an error if
// the token is invalid.
func (h *Handler) isOperator(w http.ResponseWriter, r *http.Request) (bool, error) {
	if h.cfg.UnixSocket || h.token == nil || r.Header.Get("Authorization") == "" {
		return h.cfg.UnixSocket, nil
	}
	err := h.token.check(w, r)
	return err == nil, err
}

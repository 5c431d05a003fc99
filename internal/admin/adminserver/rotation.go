package adminserver

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// A Rotator replaces the farm's CA and gossip key while the farm runs. Its methods do not require a catalog quorum.
type Rotator interface {
	// CABundle returns the PEM certificates of a successor secret's CA and of the CA that it replaces.
	CABundle(secret token.Secret) (string, error)
	// Unswitched connects to each host, and returns the hosts that present no certificate from this node's CA.
	Unswitched(ctx context.Context, hosts []member.Member) []member.Member
	// FinishRotation retires the previous CA and gossip key. It returns how many of the switched hosts could not be
	// notified. With token.ErrFinishNotSaved, the rotation has still finished.
	FinishRotation(ctx context.Context, switched []member.Member) (missed int, err error)
}

// rotateTokens returns successor tokens. A rotation opens on each host only when the host gets its token.
func (h *Handler) rotateTokens(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	secret, err := h.node.Secret()
	if err != nil {
		return nil, err
	}
	if err := h.checkCanRotate(ctx); err != nil {
		return nil, err
	}

	next := secret.Next()
	server := next.ServerToken()
	bundle, err := h.node.CABundle(next)
	return &adminapi.SuccessorTokens{
		ServerToken: server.Text(),
		AgentToken:  next.NewAgentToken(time.Time{}).Text(),
		CA:          server.Farm(),
		PreviousCA:  server.Previous(),
		CABundle:    bundle,
	}, h.record(ctx, audit.New(ctx, audit.RotateTokens).On("CA "+server.Farm()), err)
}

// checkCanRotate returns an error if a rotation is open, or if a host may not accept successor tokens. A server of an
// earlier release would reject its token, and then restart without one.
func (h *Handler) checkCanRotate(ctx context.Context) error {
	s, err := QueryFarm(ctx, h.node, adminapi.DefaultQueryTimeout)
	if err != nil {
		return err
	}
	if s.Trust != nil && s.Trust.Rotation != nil {
		return fmt.Errorf("%w: a token rotation is already open: "+
			"complete it with p2pctl token finish, or give all hosts their previous tokens", adminapi.ErrRefused)
	}

	return h.checkUpgraded(ctx, s.Members, "rotate tokens")
}

// checkUpgraded returns an error unless all of the given members can rotate tokens. The message says that the others
// cannot perform the given action, which must be one that the same release introduced.
func (h *Handler) checkUpgraded(ctx context.Context, members []adminapi.MemberStatus, action string) error {
	expectsChurn := h.node.MissingHosts(ctx).ChurnExpected
	var outdated, unreachable []member.Member
	for _, m := range members {
		switch {
		case m.State == member.Gone && expectsChurn:
		case m.Node == nil:
			unreachable = append(unreachable, m.Member)
		case !m.Node.Trust.CanRotate:
			outdated = append(outdated, m.Member)
		}
	}

	if len(outdated) > 0 {
		return fmt.Errorf("%w: upgrade these hosts first, because their release cannot %s: %s",
			adminapi.ErrRefused, action, strings.Join(labels(outdated), ", "))
	}
	if len(unreachable) > 0 {
		return fmt.Errorf("%w: cannot check the release of unreachable hosts; try again when they are running, "+
			"or remove them with p2pctl node rm: %s", adminapi.ErrRefused, strings.Join(labels(unreachable), ", "))
	}
	return nil
}

// finishRotation retires the previous tokens. Without the "force" parameter, it first requires every known host to
// present a certificate from the new CA.
func (h *Handler) finishRotation(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	force, err := boolParam(r, "force")
	if err != nil {
		return nil, err
	}

	own := h.node.NodeStatus().Trust
	if !own.Server {
		return nil, adminapi.ErrNotServer
	}
	if own.Rotation == nil && !force {
		return nil, fmt.Errorf("%w: %w", adminapi.ErrRefused, token.ErrNoRotation)
	}

	list := h.hostList(ctx) // includes the catalog's list, because gossip forgets absent hosts
	if list.Incomplete != "" && !force {
		return nil, fmt.Errorf("%w: cannot tell whether hosts are missing; add --force to finish anyway: %s",
			adminapi.ErrRefused, list.Incomplete)
	}

	unswitched := h.node.Unswitched(ctx, list.Hosts)
	if len(unswitched) > 0 && !force {
		return nil, fmt.Errorf("%w: some hosts are unreachable or have not switched to the new tokens; "+
			"switch them, or add --force to lock them out: %s",
			adminapi.ErrRefused, strings.Join(labels(unswitched), ", "))
	}

	switched := slices.DeleteFunc(list.Hosts, func(m member.Member) bool { return slices.Contains(unswitched, m) })
	result := &adminapi.FinishedRotation{CA: own.CA, Unswitched: labels(unswitched)}
	result.UnnotifiedMembers, err = h.node.FinishRotation(ctx, switched)

	e := audit.New(ctx, audit.FinishRotation).On("CA " + own.CA)
	if len(unswitched) > 0 {
		e.Reason = "locked out " + strings.Join(result.Unswitched, ", ")
	}
	if errors.Is(err, token.ErrFinishNotSaved) { // the old tokens are retired despite the error
		_ = h.record(ctx, e, nil)
		return result, err
	}
	return result, h.record(ctx, e, err)
}

// labels returns the sorted names of the hosts.
func labels(hosts []member.Member) []string {
	var names []string
	for _, m := range hosts {
		names = append(names, m.Label())
	}
	slices.Sort(names)
	return names
}

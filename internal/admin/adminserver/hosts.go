package adminserver

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func byID(a, b member.Member) int { return strings.Compare(a.ID, b.ID) }

// allHosts merges the gossip members and the missing hosts into one list, sorted by ID. It omits members that have
// left.
func allHosts(members, missing []member.Member) []member.Member {
	all := slices.Concat(members, missing)
	slices.SortStableFunc(all, byID)
	all = slices.CompactFunc(all, func(a, b member.Member) bool { return a.ID == b.ID })
	return slices.DeleteFunc(all, func(m member.Member) bool { return m.State == member.Left })
}

func (h *Handler) listHosts(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	return h.hostList(ctx), nil
}

// hostList returns all hosts in the farm, including missing hosts. It never contacts agents.
func (h *Handler) hostList(ctx context.Context) *adminapi.HostList {
	ctx, cancel := context.WithTimeout(ctx, adminapi.DefaultQueryTimeout)
	defer cancel()
	missing := h.node.MissingHosts(ctx)
	list := &adminapi.HostList{Self: h.node.NodeStatus().ID, Hosts: allHosts(h.node.Members(), missing.Hosts)}
	if missing.Err != nil {
		list.Incomplete = adminapi.Truncate(missing.Err.Error())
	}
	return list
}

// removeNode removes the host given by the id parameter and returns the remaining hosts.
func (h *Handler) removeNode(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	id, err := nodeIDParam(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.RemoveNode(ctx, id); err != nil {
		return nil, err
	}
	return h.hostList(ctx), nil
}

// Maintenance takes nodes out of service.
type Maintenance interface {
	// DrainNode starts draining a node, or returns it to service if cancel is set. It returns the current progress
	// without waiting. An agent can only drain itself.
	DrainNode(ctx context.Context, id string, cancel bool) (adminapi.Drain, error)
	// DrainProgress returns the progress of a node's drain.
	DrainProgress(ctx context.Context, id string) (adminapi.Drain, error)
	// RemoveNode removes a permanently lost host. It returns ErrRefused if the host is still running, and ErrNotServer
	// on an agent.
	RemoveNode(ctx context.Context, id string) error
}

// nodeOrSelf returns the "id" query parameter, which defaults to this node's ID.
func (h *Handler) nodeOrSelf(r *http.Request) (string, error) {
	if !r.URL.Query().Has("id") {
		return h.node.NodeStatus().ID, nil
	}
	return nodeIDParam(r)
}

// drainNode starts or cancels a drain and returns its progress without waiting. The id parameter defaults to this node.
func (h *Handler) drainNode(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	id, err := h.nodeOrSelf(r)
	if err != nil {
		return nil, err
	}
	cancel, err := boolParam(r, "cancel")
	if err != nil {
		return nil, err
	}

	if err := h.reachInTime(ctx, r, id); err != nil {
		return nil, err
	}

	d, err := h.node.DrainNode(ctx, id, cancel)
	return h.nodeDrain(id, d), err
}

// drainProgress returns a node's drain progress. The result is empty if the node is in service. The id parameter
// defaults to this node.
func (h *Handler) drainProgress(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	id, err := h.nodeOrSelf(r)
	if err != nil {
		return nil, err
	}
	d, err := h.node.DrainProgress(ctx, id)
	return h.nodeDrain(id, d), err
}

func (h *Handler) nodeDrain(id string, d adminapi.Drain) *adminapi.NodeDrain {
	names := member.NameReplacer(h.node.Members())
	return &adminapi.NodeDrain{Node: id, Drain: d, Summary: names.Replace(d.Describe(id))}
}

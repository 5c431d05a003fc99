package adminapi

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
)

// MissingHosts are the hosts that belong to the farm and do not run. Gossip may have forgotten them.
type MissingHosts struct {
	Hosts []member.Member
	// Err says why the list of hosts could not be read.
	Err error
	// Expected reports that hosts come and go in this farm, so that a missing one is no alarm.
	Expected bool
}

// HostList lists the hosts of the farm, including missing ones.
type HostList struct {
	Document
	Self  string              `json:"self"`  // id of the node that was asked
	Hosts List[member.Member] `json:"hosts"` // ordered by id
	// Incomplete says why the list may lack missing hosts; "" when it is complete.
	Incomplete string `json:"incomplete,omitempty"`
}

// allHosts returns the members that have not left, and the missing hosts that gossip has forgotten, ordered by ID.
func allHosts(members, missing []member.Member) []member.Member {
	all := slices.Concat(members, missing)
	slices.SortStableFunc(all, func(a, b member.Member) int { return strings.Compare(a.ID, b.ID) })
	all = slices.CompactFunc(all, func(a, b member.Member) bool { return a.ID == b.ID })
	return slices.DeleteFunc(all, func(m member.Member) bool { return m.State == member.Left })
}

func (h *Handler) listHosts(ctx context.Context, _ *http.Request) (document, error) {
	return h.hostList(ctx), nil
}

// hostList returns all hosts of the farm, including missing ones. It asks at most a few servers,
// and no other member.
func (h *Handler) hostList(ctx context.Context) *HostList {
	ctx, cancel := context.WithTimeout(ctx, h.cfg.AskTimeout)
	defer cancel()
	missing := h.node.MissingHosts(ctx)
	list := &HostList{Self: h.node.NodeStatus().ID, Hosts: allHosts(h.node.Members(), missing.Hosts)}
	if missing.Err != nil {
		list.Incomplete = truncate(missing.Err.Error())
	}
	return list
}

// removeNode forgets the host in the parameter id, and returns the remaining hosts.
func (h *Handler) removeNode(ctx context.Context, r *http.Request) (document, error) {
	id, err := nodeIDParam(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.RemoveNode(ctx, id); err != nil {
		return nil, err
	}
	return h.hostList(ctx), nil
}

// Hosts returns the hosts of the farm, including missing ones.
func (c *Client) Hosts(ctx context.Context, timeout time.Duration) (HostList, error) {
	return get[HostList](ctx, c, hostsPath, timeout)
}

// RemoveNode forgets a host that is gone for good, and returns the remaining hosts.
func (c *Client) RemoveNode(ctx context.Context, id string) (HostList, error) {
	return post[HostList](ctx, c, removeNodePath+idQuery(id), nil, 0)
}

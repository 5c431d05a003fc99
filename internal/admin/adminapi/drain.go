package adminapi

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"time"
)

// Maintenance takes nodes out of service. Its methods fail with ErrNoQuorum, and then change nothing.
type Maintenance interface {
	// DrainNode makes a node drain, so that its host can be switched off, or makes it active again with cancel. It returns soon,
	// with the node's progress; the node goes on. It fails with ErrDrainLimit when too many nodes are out of service, with
	// ErrNotTrusted when this node is not trusted and id is another one, and with ErrUnknownID.
	DrainNode(ctx context.Context, id string, cancel bool) (Drain, error)
	// RemoveNode removes a node from the farm whose host is gone for good. It fails with ErrRefused while the node answers, and
	// with ErrUnknownID.
	RemoveNode(ctx context.Context, id string) error
	// JoinedNodes returns the IDs of the nodes that have a certificate of the farm's own CA, even if gossip has forgotten them. It
	// fails with ErrNotTrusted on ordinary members.
	JoinedNodes(ctx context.Context) ([]string, error)
	// MaxUnavailable returns how many nodes may drain at the same time. It fails with ErrNotTrusted on ordinary members.
	MaxUnavailable(ctx context.Context) (int, error)
	// SetMaxUnavailable sets that number.
	SetMaxUnavailable(ctx context.Context, nodes int) error
}

// Drain is the progress of a node that is taken out of service.
type Drain struct {
	// Drained reports that the host can be switched off.
	Drained bool `json:"drained"`
	// Waiting says what has to happen before that; "" when nothing does, or the node is in service.
	Waiting string `json:"waiting"`
}

// NodeDrain is the answer to a request about the drain of one node.
type NodeDrain struct {
	Document
	Node string `json:"node"`
	Drain
}

// NodeIDs lists the members, the revoked nodes, and lost nodes that nobody has removed.
type NodeIDs struct {
	Document
	IDs List[string] `json:"ids"` // sorted
}

// Unavailable says how many nodes may drain at the same time.
type Unavailable struct {
	Document
	MaxUnavailable int `json:"max_unavailable"`
}

// maxUnavailable is the largest number in a request.
const maxUnavailable = 1000

// nodeOrSelf returns the query parameter id, or the ID of this node when it is missing. It fails when the value cannot be an ID.
func (h *Handler) nodeOrSelf(r *http.Request) (string, error) {
	if !r.URL.Query().Has("id") {
		return h.node.NodeStatus().ID, nil
	}
	return nodeIDParam(r)
}

// drainNode makes the node in the parameter id drain, this one by default. With the parameter cancel the node is active again.
// It returns the progress without waiting for the end. It fails for invalid parameters and as Maintenance.DrainNode does.
func (h *Handler) drainNode(ctx context.Context, r *http.Request) (document, error) {
	id, err := h.nodeOrSelf(r)
	if err != nil {
		return nil, err
	}
	cancel, err := boolParam(r, "cancel")
	if err != nil {
		return nil, err
	}
	d, err := h.node.DrainNode(ctx, id, cancel)
	return &NodeDrain{Node: id, Drain: d}, err
}

// drained returns the drain progress of the node in the parameter id, this one by default. The progress is empty for a node in
// service. It fails with status 400 for an invalid id, and with 503 when the node does not answer.
func (h *Handler) drained(ctx context.Context, r *http.Request) (document, error) {
	id, err := h.nodeOrSelf(r)
	if err != nil {
		return nil, err
	}
	s := h.node.NodeStatus()
	if id != s.ID {
		if s, err = h.node.StatusOf(ctx, id); err != nil {
			return nil, &Error{http.StatusServiceUnavailable, codeUnreachable, "node " + id + " does not answer: " + truncate(err.Error())}
		}
	}
	answer := &NodeDrain{Node: id}
	if s.Drain != nil {
		answer.Drain = *s.Drain
	}
	return answer, nil
}

// removeNode removes the node in the parameter id from the farm, and returns the remaining members. It fails when the id is
// invalid or unknown, while that node still answers, and without a quorum.
func (h *Handler) removeNode(ctx context.Context, r *http.Request) (document, error) {
	id, err := nodeIDParam(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.RemoveNode(ctx, id); err != nil {
		return nil, err
	}
	return h.members(ctx, r)
}

// nodeIDs returns the IDs of all nodes that the farm knows. It fails as Maintenance.JoinedNodes does.
func (h *Handler) nodeIDs(ctx context.Context, _ *http.Request) (document, error) {
	ids, err := h.node.JoinedNodes(ctx)
	if err != nil {
		return nil, err
	}
	ids = append(ids, h.node.NodeStatus().Trust.Revoked...)
	for _, m := range h.node.Members() {
		ids = append(ids, m.ID)
	}
	slices.Sort(ids)
	return &NodeIDs{IDs: slices.Compact(ids)}, nil
}

// unavailable returns how many nodes may drain at the same time.
func (h *Handler) unavailable(ctx context.Context, _ *http.Request) (document, error) {
	n, err := h.node.MaxUnavailable(ctx)
	return &Unavailable{MaxUnavailable: n}, err
}

// setUnavailable sets how many nodes may drain at the same time to the parameter count.
func (h *Handler) setUnavailable(ctx context.Context, r *http.Request) (document, error) {
	n, err := intParam(r, "count", 1, 1, maxUnavailable)
	if err != nil {
		return nil, err
	}
	return &Unavailable{MaxUnavailable: n}, h.node.SetMaxUnavailable(ctx, n)
}

// DrainNode makes a node drain, or makes it active again with cancel. "" stands for the node that the client asks. The result is
// the node's progress: ask for it with Drained until the host can be switched off.
func (c *Client) DrainNode(ctx context.Context, id string, cancel bool) (NodeDrain, error) {
	query := drainQuery(id)
	query.Set("cancel", strconv.FormatBool(cancel))
	return post[NodeDrain](ctx, c, drainPath+"?"+query.Encode(), nil, 0)
}

// Drained returns the progress of a node that drains.
func (c *Client) Drained(ctx context.Context, id string, timeout time.Duration) (NodeDrain, error) {
	return get[NodeDrain](ctx, c, drainPath+"?"+drainQuery(id).Encode(), timeout)
}

// drainQuery returns the query of a URL with the parameter id, unless id is "".
func drainQuery(id string) url.Values {
	if id == "" {
		return url.Values{}
	}
	return url.Values{"id": {id}}
}

// RemoveNode removes a node from the farm whose host is gone for good, and returns the remaining members.
func (c *Client) RemoveNode(ctx context.Context, id string) (MemberList, error) {
	return post[MemberList](ctx, c, removeNodePath+idQuery(id), nil, 0)
}

// NodeIDs returns the IDs of all nodes that the farm knows.
func (c *Client) NodeIDs(ctx context.Context, timeout time.Duration) (NodeIDs, error) {
	return get[NodeIDs](ctx, c, nodeIDsPath, timeout)
}

// MaxUnavailable returns how many nodes of the farm may drain at the same time.
func (c *Client) MaxUnavailable(ctx context.Context, timeout time.Duration) (Unavailable, error) {
	return get[Unavailable](ctx, c, unavailablePath, timeout)
}

// SetMaxUnavailable sets how many nodes of the farm may drain at the same time.
func (c *Client) SetMaxUnavailable(ctx context.Context, nodes int) (Unavailable, error) {
	return post[Unavailable](ctx, c, unavailablePath+"?count="+strconv.Itoa(nodes), nil, 0)
}

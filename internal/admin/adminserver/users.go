package adminserver

import (
	"context"
	"net/http"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// users returns the names of all users. If the node parameter is set, it returns only users who logged in through that
// node in the last 30 days.
func (h *Handler) users(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	if node := r.URL.Query().Get("node"); node != "" {
		users, err := h.node.UsersThrough(ctx, node)
		return &adminapi.UserList{Users: users}, err
	}
	users, err := h.node.Users(ctx)
	return &adminapi.UserList{Users: users}, err
}

func (h *Handler) setUsers(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	lines, err := readSmallBody(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.SetUsers(ctx, lines); err != nil {
		return nil, err
	}
	return h.users(ctx, r)
}

func (h *Handler) removeUser(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	name := r.URL.Query().Get("id")
	if name == "" {
		return nil, badRequest("the 'id' parameter must be a username")
	}
	if err := h.node.RemoveUser(ctx, name); err != nil {
		return nil, err
	}
	return h.users(ctx, r)
}

func (h *Handler) rights(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	text, err := h.node.Rights(ctx)
	return &adminapi.Rights{Rights: string(text)}, err
}

// setRights replaces the access policy with the request body, and returns the new policy. An empty body disables access
// control.
func (h *Handler) setRights(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	text, err := readSmallBody(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.SetRights(ctx, text); err != nil {
		return nil, err
	}
	return h.rights(ctx, r)
}

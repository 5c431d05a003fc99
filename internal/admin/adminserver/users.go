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

func (h *Handler) permissions(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	text, err := h.node.Permissions(ctx)
	return &adminapi.Permissions{Permissions: string(text)}, err
}

// setPermissions replaces the access policy with the request body, and returns the new policy. An empty body disables
// access control.
func (h *Handler) setPermissions(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	text, err := readSmallBody(r)
	if err != nil {
		return nil, err
	}
	if err := h.node.SetPermissions(ctx, text); err != nil {
		return nil, err
	}
	return h.permissions(ctx, r)
}

package adminserver

import (
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth/access"
)

// maxAccountLifetime limits the time until an account expires, and maxKeepOld the time for which an old password stays
// valid, so that its use is still on record.
const maxAccountLifetime, maxKeepOld = 10 * 365 * 24 * time.Hour, 30 * 24 * time.Hour

// accounts describes all users. If the node parameter is set, it returns only the names of the users who logged in
// through that node in the last 30 days.
func (h *Handler) accounts(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	if node := r.URL.Query().Get("node"); node != "" {
		users, err := h.node.UsersThrough(ctx, node)
		return &adminapi.UserList{Users: users}, err
	}

	accounts, err := h.node.Accounts(ctx)
	list := &adminapi.UserList{Accounts: accounts}
	for _, account := range accounts {
		list.Users = append(list.Users, account.Name)
	}
	return list, err
}

// users returns the names of all users.
func (h *Handler) users(ctx context.Context, _ *http.Request) (adminapi.Response, error) {
	users, err := h.node.Users(ctx)
	return &adminapi.UserList{Users: users}, err
}

func (h *Handler) setUsers(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	lines, err := readSmallBody(r)
	if err != nil {
		return nil, err
	}

	var opts adminapi.UserOptions
	if opts.Expires, err = durationParam(r, "expires", 0, time.Second, maxAccountLifetime); err != nil {
		return nil, err
	}
	if opts.KeepOld, err = durationParam(r, "keep_old", 0, time.Second, maxKeepOld); err != nil {
		return nil, err
	}
	if opts != (adminapi.UserOptions{}) {
		if err := h.checkCanExpire(ctx); err != nil {
			return nil, err
		}
	}

	if err := h.node.SetUsers(ctx, lines, opts); err != nil {
		return nil, err
	}
	return h.users(ctx, r)
}

// setUserExpiry sets the time until an account expires. Without the "expires" parameter, it removes the expiry.
func (h *Handler) setUserExpiry(ctx context.Context, r *http.Request) (adminapi.Response, error) {
	name := r.URL.Query().Get("id")
	if name == "" {
		return nil, badRequest("the 'id' parameter must be a username")
	}
	after, err := durationParam(r, "expires", 0, time.Second, maxAccountLifetime)
	if err == nil && after > 0 {
		err = h.checkCanExpire(ctx)
	}
	if err == nil {
		err = h.node.SetUserExpiry(ctx, name, after)
	}
	if err != nil {
		return nil, err
	}
	return h.accounts(ctx, r)
}

// checkCanExpire returns an error unless all servers understand accounts that have an expiry or two passwords.
func (h *Handler) checkCanExpire(ctx context.Context) error {
	s, err := QueryFarm(ctx, h.node, adminapi.DefaultQueryTimeout)
	if err != nil {
		return err
	}
	servers := slices.DeleteFunc(s.Members, func(m adminapi.MemberStatus) bool { return !m.Server })
	return h.checkUpgraded(ctx, servers, "let accounts or passwords expire")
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
	if err != nil {
		return nil, err
	}
	users, err := h.node.Users(ctx)
	if err != nil {
		return nil, err
	}

	named, _ := access.NamedUsers(text) // a stored document has been validated
	unknown := slices.DeleteFunc(named, func(name string) bool { return slices.Contains(users, name) })
	return &adminapi.Permissions{Permissions: string(text), UnknownUsers: unknown}, nil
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

package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
)

// Users returns the names of the farm's users, sorted.
func (o adminBackend) Users(ctx context.Context) ([]string, error) {
	settings, err := o.n.catalog.Settings(ctx, access.UserKeys, false)
	names := make([]string, 0, len(settings))
	for _, s := range settings {
		names = append(names, strings.TrimPrefix(s.Key, access.UserKeys))
	}
	return names, o.adminError(err)
}

// UsersThrough returns the sorted names of users who logged in through the given node in the last 30 days.
func (o adminBackend) UsersThrough(ctx context.Context, node string) ([]string, error) {
	users, err := o.n.authority.UsersThrough(ctx, node)
	return users, o.adminError(err)
}

// SetUsers adds or updates users from user:hash lines. If the farm has no permissions document, it stores the default
// one, which enables access control. If a line is malformed, it returns adminapi.ErrInvalid and changes nothing.
func (o adminBackend) SetUsers(ctx context.Context, htpasswd []byte) error {
	users, err := access.ParseHtpasswd(htpasswd)
	if err != nil {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	if len(users) == 0 {
		return fmt.Errorf("%w: the request contains no users", adminapi.ErrInvalid)
	}

	// Store the permissions first, because authentication is not enforced without them.
	err = o.apply(ctx, catalog.SwapSetting{Key: access.PermissionsKey, Value: []byte(access.DefaultPermissions)})
	if err != nil && !errors.Is(err, catalog.ErrChanged) { // ErrChanged means that permissions already exist
		return err
	}

	for _, name := range slices.Sorted(maps.Keys(users)) {
		if err := o.setUser(ctx, name, users[name]); err != nil {
			return fmt.Errorf("user %s: %w", name, err)
		}
	}

	return nil
}

func (o adminBackend) setUser(ctx context.Context, name, hash string) error {
	old, err := o.n.catalog.Setting(ctx, access.UserKeys+name, false)
	if err != nil {
		return o.adminError(err)
	}

	e := audit.New(ctx, audit.SetPassword).On(name)
	if len(old) == 0 {
		e.Action = audit.AddUser
	}
	return o.apply(ctx, catalog.WithEvent(catalog.SetSetting{Key: access.UserKeys + name, Value: []byte(hash)}, e))
}

// RemoveUser removes a user. It returns adminapi.ErrUnknownID if the user does not exist.
func (o adminBackend) RemoveUser(ctx context.Context, name string) error {
	hash, err := o.n.catalog.Setting(ctx, access.UserKeys+name, false)
	if err != nil {
		return o.adminError(err)
	}
	if len(hash) == 0 {
		return fmt.Errorf("user %s: %w", name, adminapi.ErrUnknownID)
	}
	e := audit.New(ctx, audit.RemoveUser).On(name)
	return o.apply(ctx, catalog.WithEvent(catalog.SetSetting{Key: access.UserKeys + name}, e))
}

// Permissions returns the farm's permissions document, or nil if access control is disabled.
func (o adminBackend) Permissions(ctx context.Context) ([]byte, error) {
	document, err := o.n.catalog.Setting(ctx, access.PermissionsKey, false)
	return access.DisplayPermissions(document), o.adminError(err)
}

// SetPermissions replaces the farm's permissions document. An empty document disables access control. It returns
// adminapi.ErrInvalid if the document is invalid.
func (o adminBackend) SetPermissions(ctx context.Context, document []byte) error {
	if err := access.CheckNewPermissions(o.n.cfg.Hosted.Prefix, document); err != nil {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}

	e := audit.New(ctx, audit.SetPermissions).On("the access rules")
	if len(document) == 0 {
		e.Reason = "access control is disabled"
	}
	return o.apply(ctx, catalog.WithEvent(catalog.SetSetting{Key: access.PermissionsKey, Value: document}, e))
}

// apply commits an operator's action to the catalog, and returns an error if the commit fails or the action is
// rejected.
func (o adminBackend) apply(ctx context.Context, action catalog.Action) error {
	result, err := o.n.catalog.Apply(ctx, "", action)
	if err == nil {
		err = result.Err
	}
	return o.adminError(err)
}

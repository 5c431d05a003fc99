package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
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

// UsersThrough returns the users who have logged in through a node in the last 30 days, sorted.
func (o adminBackend) UsersThrough(ctx context.Context, node string) ([]string, error) {
	users, err := o.n.authority.UsersThrough(ctx, node)
	return users, o.adminError(err)
}

// SetUsers adds the users in lines of user:hash, or changes their passwords. If the farm has no rights yet, SetUsers
// stores the default ones, which turns access control on. A wrong line gives adminapi.ErrInvalid, and nothing changes.
func (o adminBackend) SetUsers(ctx context.Context, htpasswd []byte) error {
	users, err := access.ParseHtpasswd(htpasswd)
	if err != nil {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	if len(users) == 0 {
		return fmt.Errorf("%w: the request contains no users", adminapi.ErrInvalid)
	}
	// The rights come first: without them no login is needed.
	err = o.apply(ctx, catalog.SwapSetting{Key: access.RightsKey, Value: []byte(access.DefaultRights)})
	if err != nil && !errors.Is(err, catalog.ErrChanged) { // ErrChanged: there are rights already
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(users)) {
		if err := o.apply(ctx,
			catalog.SetSetting{Key: access.UserKeys + name, Value: []byte(users[name])}); err != nil {
			return fmt.Errorf("user %s: %w", name, err)
		}
	}
	return nil
}

// RemoveUser removes a user. The error is adminapi.ErrUnknownID when there is none.
func (o adminBackend) RemoveUser(ctx context.Context, name string) error {
	hash, err := o.n.catalog.Setting(ctx, access.UserKeys+name, false)
	if err != nil {
		return o.adminError(err)
	}
	if len(hash) == 0 {
		return fmt.Errorf("user %s: %w", name, adminapi.ErrUnknownID)
	}
	return o.apply(ctx, catalog.SetSetting{Key: access.UserKeys + name})
}

// Rights returns the farm's document of rights, or nil when the farm has no access control.
func (o adminBackend) Rights(ctx context.Context) ([]byte, error) {
	document, err := o.n.catalog.Setting(ctx, access.RightsKey, false)
	return document, o.adminError(err)
}

// SetRights replaces the farm's document of rights. An empty document ends access control, and an invalid one gives
// adminapi.ErrInvalid.
func (o adminBackend) SetRights(ctx context.Context, document []byte) error {
	if err := access.CheckRights(o.n.cfg.Hosted.Prefix, document); err != nil {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	return o.apply(ctx, catalog.SetSetting{Key: access.RightsKey, Value: document})
}

// apply commits an action to the catalog for an operator. A refusal of the action is an error too.
func (o adminBackend) apply(ctx context.Context, action catalog.Action) error {
	result, err := o.n.catalog.Apply(ctx, "", action)
	if err == nil {
		err = result.Err
	}
	return o.adminError(err)
}

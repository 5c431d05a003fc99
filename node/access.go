package node

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
)

// openAccess makes the farm's users and rights decide who may use hosted repositories.
func (n *Node) openAccess() {
	if n.cfg.Hosted.Prefix == "" { // nothing can be hosted
		return
	}
	n.cfg.Registry.Access = access.NewPolicy(n.cfg.Hosted.Prefix, n.catalog.Grant, n.log)
}

// isPublicImage reports whether an anonymous client on this host could pull the image. Like such a pull, it may ask a voter or the upstream.
func (n *Node) isPublicImage(ctx context.Context, image oci.Image) bool {
	if n.hosted.Hosts(image.Repository) {
		return adminBackend{n}.knownPublic(ctx, image.Repository)
	}
	return n.mirror.Images().IsPublic(ctx, image.Repository, image.Digest)
}

// accessSettings implements access.Settings with the catalog, which may be opened later.
type accessSettings struct{ n *Node }

// Setting returns the value of a setting, or nil when there is none. With stale, it may lack the latest writes.
func (s accessSettings) Setting(ctx context.Context, key string, stale bool) ([]byte, error) {
	value, err := s.n.catalog.Setting(ctx, key, stale)
	if errors.Is(err, catalog.ErrNoQuorum) && s.n.hosted.StaleTagsLeft() > 0 && s.n.catalog.NobodyKnows(key) {
		err = fmt.Errorf("%w: %w", access.ErrUnconfirmed, err)
	}
	return value, err
}

// Settings returns the values of all settings whose keys begin with prefix, by key. With stale, it may lack the latest writes.
func (s accessSettings) Settings(ctx context.Context, prefix string, stale bool) (map[string][]byte, error) {
	list, err := s.n.catalog.Settings(ctx, prefix, stale)
	values := make(map[string][]byte, len(list))
	for _, one := range list {
		values[one.Key] = one.Value
	}
	return values, err
}

// SetSetting writes a setting, or removes it when value is nil. It fails without a quorum.
func (s accessSettings) SetSetting(ctx context.Context, key string, value []byte) error {
	return adminBackend(s).apply(ctx, catalog.SetSetting{Key: key, Value: value})
}

// Users returns the names of the farm's users, sorted. It fails when this node is an agent, and without a quorum.
func (o adminBackend) Users(ctx context.Context) ([]string, error) {
	settings, err := o.n.catalog.Settings(ctx, access.UserKeys, false)
	names := make([]string, 0, len(settings))
	for _, s := range settings {
		names = append(names, strings.TrimPrefix(s.Key, access.UserKeys))
	}
	return names, adminError(err)
}

// UsersThrough returns the users who have logged in through a node in the last 30 days, sorted. It fails when this node is an agent,
// and without a quorum.
func (o adminBackend) UsersThrough(ctx context.Context, node string) ([]string, error) {
	users, err := o.n.authority.UsersThrough(ctx, node)
	return users, adminError(err)
}

// SetUsers adds the users in lines of user:hash, or changes their passwords. If the farm has no rights yet, SetUsers stores
// the default ones, which turns access control on. It fails with adminapi.ErrInvalid when a line is wrong or there are no
// users, and then changes nothing. It also fails when this node is an agent, and without a quorum.
func (o adminBackend) SetUsers(ctx context.Context, htpasswd []byte) error {
	users, err := access.ParseHtpasswd(htpasswd)
	if err == nil && len(users) == 0 {
		err = errors.New("no users")
	}
	if err != nil {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	// The rights come first: without them no login is needed.
	err = o.apply(ctx, catalog.SwapSetting{Key: access.RightsKey, Value: []byte(access.DefaultRights)})
	if err != nil && !errors.Is(err, catalog.ErrChanged) { // ErrChanged: there are rights already
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(users)) {
		if err := o.apply(ctx, catalog.SetSetting{Key: access.UserKeys + name, Value: []byte(users[name])}); err != nil {
			return fmt.Errorf("user %s: %w", name, err)
		}
	}
	return nil
}

// RemoveUser removes a user. It fails with adminapi.ErrUnknownID when there is none, when this node is an agent, and without a quorum.
func (o adminBackend) RemoveUser(ctx context.Context, name string) error {
	hash, err := o.n.catalog.Setting(ctx, access.UserKeys+name, false)
	if err == nil && len(hash) == 0 {
		return fmt.Errorf("user %s: %w", name, adminapi.ErrUnknownID)
	}
	if err != nil {
		return adminError(err)
	}
	return o.apply(ctx, catalog.SetSetting{Key: access.UserKeys + name})
}

// Rights returns the farm's document of rights, or nil when the farm has no access control. It fails when this node is an agent, and
// without a quorum.
func (o adminBackend) Rights(ctx context.Context) ([]byte, error) {
	document, err := o.n.catalog.Setting(ctx, access.RightsKey, false)
	return document, adminError(err)
}

// SetRights replaces the farm's document of rights. An empty document ends access control. It fails with adminapi.ErrInvalid for an
// invalid document, when this node is an agent, and without a quorum.
func (o adminBackend) SetRights(ctx context.Context, document []byte) error {
	if err := access.CheckRights(document); err != nil {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	return o.apply(ctx, catalog.SetSetting{Key: access.RightsKey, Value: document})
}

// apply has the catalog execute an action for an operator. It fails with the reason when the catalog refuses it, and with
// adminapi.ErrNoQuorum.
func (o adminBackend) apply(ctx context.Context, action catalog.Action) error {
	result, err := o.n.catalog.Apply(ctx, "", action)
	if err == nil {
		err = result.Err
	}
	return adminError(err)
}

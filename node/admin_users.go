package node

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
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

// Accounts describes the farm's users, sorted by name.
func (o adminBackend) Accounts(ctx context.Context) (accounts []adminapi.Account, _ error) {
	all, err := o.n.authority.Usage(ctx)
	for _, u := range all {
		account := adminapi.Account{
			Name:             u.Name,
			Expires:          u.Expires,
			LastUsed:         u.LastUsed,
			OldPasswordUntil: u.OldUntil,
		}
		for _, id := range slices.Sorted(maps.Keys(u.OldUses)) {
			m, _ := o.n.directory.Lookup(id)
			use := adminapi.PasswordUse{Node: id, Host: cmp.Or(m.Name, id), Time: u.OldUses[id]}
			account.OldPasswordUses = append(account.OldPasswordUses, use)
		}
		slices.SortStableFunc(account.OldPasswordUses,
			func(a, b adminapi.PasswordUse) int { return b.Time.Compare(a.Time) })
		accounts = append(accounts, account)
	}
	return accounts, o.adminError(err)
}

// expiringAccounts returns how many accounts in v are in use and about to expire.
func expiringAccounts(v catalog.View) int {
	count, _ := access.Expiring(func(prefix string) (map[string][]byte, error) { // user ls reports an invalid account
		values := map[string][]byte{}
		for s := range v.Settings(prefix, "") {
			values[s.Key] = s.Value
		}
		return values, nil
	})
	return count
}

// UsersThrough returns the sorted names of users who logged in through the given node in the last 30 days.
func (o adminBackend) UsersThrough(ctx context.Context, node string) ([]string, error) {
	users, err := o.n.authority.UsersThrough(ctx, node)
	return users, o.adminError(err)
}

// SetUsers adds or updates users from user:hash lines. If the farm has no permissions document, it stores the default
// one, which enables access control. If a line is malformed, it returns adminapi.ErrInvalid and changes nothing.
func (o adminBackend) SetUsers(ctx context.Context, htpasswd []byte, opts adminapi.UserOptions) error {
	users, err := access.ParseHtpasswd(htpasswd)
	if err != nil {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	if len(users) == 0 {
		return fmt.Errorf("%w: the request contains no users", adminapi.ErrInvalid)
	}

	names := slices.Sorted(maps.Keys(users))
	err = o.n.authority.PrepareUsers(ctx, names)
	if errors.Is(err, access.ErrInvalidName) {
		return fmt.Errorf("%w: %w", adminapi.ErrInvalid, err)
	}
	if err != nil {
		return o.adminError(err)
	}

	// Store the permissions first, because authentication is not enforced without them.
	err = o.apply(ctx, catalog.SwapSetting{Key: access.PermissionsKey, Value: []byte(access.DefaultPermissions)})
	if err != nil && !errors.Is(err, catalog.ErrChanged) { // ErrChanged means that permissions already exist
		return err
	}

	for _, name := range names {
		if err := o.setUser(ctx, name, users[name], opts); err != nil {
			return fmt.Errorf("user %s: %w", name, err)
		}
	}

	return nil
}

func (o adminBackend) setUser(ctx context.Context, name, hash string, opts adminapi.UserOptions) error {
	return o.updateAccount(ctx, name, func(account *access.Account, e *audit.Event) error {
		e.Action = audit.SetPassword
		if account.Hash == "" {
			e.Action = audit.AddUser
		}

		*account = account.WithPassword(hash, opts.KeepOld, time.Now())
		var reasons []string
		if account.Old.Hash != "" {
			reasons = append(reasons, "the old password is valid until "+imageapi.FormatTime(account.Old.Until))
		}
		if opts.Expires > 0 {
			reasons = append(reasons, setExpiry(account, opts.Expires))
		}
		e.Reason = strings.Join(reasons, "; ")
		return nil
	})
}

// SetUserExpiry makes an account expire after the given time, or never if that is 0. It returns adminapi.ErrUnknownID
// if the user does not exist.
func (o adminBackend) SetUserExpiry(ctx context.Context, name string, after time.Duration) error {
	return o.updateAccount(ctx, name, func(account *access.Account, e *audit.Event) error {
		if account.Hash == "" {
			return fmt.Errorf("user %s: %w", name, adminapi.ErrUnknownID)
		}
		e.Action = audit.SetExpiry
		e.Reason = setExpiry(account, after)
		return nil
	})
}

// setExpiry makes account expire after d, or never if d is 0. It returns a description of the result.
func setExpiry(account *access.Account, d time.Duration) string {
	if d == 0 {
		account.Expires = time.Time{}
		return "the account never expires"
	}
	account.Expires = time.Now().Add(d).UTC()
	return "the account expires at " + imageapi.FormatTime(account.Expires)
}

// updateAccount changes a user's account, which is zero if the user does not exist. change also completes the event.
func (o adminBackend) updateAccount(
	ctx context.Context, name string, change func(*access.Account, *audit.Event) error,
) error {
	e := audit.New(ctx, audit.SetPassword).On(name)
	return o.updateSetting(ctx, access.UserKeys+name, &e, func(value []byte) ([]byte, error) {
		account, err := access.ParseAccount(value)
		if err == nil {
			err = change(&account, &e)
		}
		if err != nil {
			return nil, err
		}
		return account.Encode()
	})
}

// updateSetting replaces a setting with the result of change, and records e unless it is nil. It starts over if another
// write intervenes, and does nothing if the value stays the same.
func (o adminBackend) updateSetting(
	ctx context.Context, key string, e *audit.Event, change func([]byte) ([]byte, error),
) error {
	for {
		value, index, err := o.n.catalog.SettingAt(ctx, key, false)
		if err != nil {
			return o.adminError(err)
		}
		next, err := change(value)
		if err != nil || bytes.Equal(next, value) {
			return err
		}

		var action catalog.Action = catalog.SwapSetting{Key: key, Value: next, IfIndex: index}
		if e != nil {
			action = catalog.WithEvent(action, *e)
		}
		if err := o.apply(ctx, action); !errors.Is(err, catalog.ErrChanged) {
			return err
		}
	}
}

// RemoveUser removes a user, also from the access rules, so that a new account with the same name inherits nothing. It
// returns adminapi.ErrUnknownID if the user does not exist.
func (o adminBackend) RemoveUser(ctx context.Context, name string) error {
	value, err := o.n.catalog.Setting(ctx, access.UserKeys+name, false)
	if err != nil {
		return o.adminError(err)
	}
	if len(value) == 0 {
		return fmt.Errorf("user %s: %w", name, adminapi.ErrUnknownID)
	}

	e := audit.New(ctx, audit.RemoveUser).On(name)
	err = o.updateSetting(ctx, access.PermissionsKey, nil, func(document []byte) ([]byte, error) {
		edited, err := access.WithoutUser(document, name)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", adminapi.ErrRefused, err)
		}
		if !bytes.Equal(edited, document) {
			e.Reason = "also removed from the access rules"
		}
		return edited, nil
	})
	if err != nil {
		return err
	}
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

package access

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// expiryNotice is how long before its expiry an account counts as expiring.
const expiryNotice = 3 * 24 * time.Hour

// A Usage describes an account without its hashes.
type Usage struct {
	Name     string
	Expires  time.Time // zero if the account does not expire
	LastUsed string    // day of the last login in UTC, or "" if there was none in the last 30 days
	// OldUntil is when the previous password ends. It is zero unless that password is still valid.
	OldUntil time.Time
	// OldUses maps the ID of each node that has received the previous password since the change to the last such time,
	// which is accurate to oldUseInterval.
	OldUses map[string]time.Time
}

// A SettingsReader returns all settings whose keys begin with prefix.
type SettingsReader func(prefix string) (map[string][]byte, error)

// Usage describes all accounts, sorted by name. It works only on servers.
func (a *Authority) Usage(ctx context.Context) ([]Usage, error) {
	read := SettingsReader(func(prefix string) (map[string][]byte, error) {
		return a.settings.Settings(ctx, prefix, false)
	})
	accounts, err := read.accounts()
	if err != nil {
		return nil, err
	}
	return read.usageOf(accounts)
}

// Expiring returns how many accounts are in use and about to expire.
func Expiring(read SettingsReader) (count int, _ error) {
	now := time.Now()
	accounts, err := read.accounts()
	maps.DeleteFunc(accounts, func(_ string, account Account) bool {
		return account.Expires.Before(now) || account.Expires.After(now.Add(expiryNotice))
	})
	if err != nil || len(accounts) == 0 { // a large farm has many login records, so avoid reading them
		return 0, err
	}

	all, err := read.usageOf(accounts)
	return len(slices.DeleteFunc(all, func(u Usage) bool { return u.LastUsed == "" })), err
}

// accounts returns all accounts by name.
func (read SettingsReader) accounts() (map[string]Account, error) {
	values, err := read(UserKeys)
	if err != nil {
		return nil, err
	}

	accounts := make(map[string]Account, len(values))
	for key, value := range values {
		name := strings.TrimPrefix(key, UserKeys)
		if accounts[name], err = ParseAccount(value); err != nil {
			return nil, fmt.Errorf("user %s: %w", name, err)
		}
	}
	return accounts, nil
}

// usageOf combines accounts with their login records.
func (read SettingsReader) usageOf(accounts map[string]Account) ([]Usage, error) {
	records, err := read(loginKeys)
	if err != nil {
		return nil, err
	}

	now := time.Now()
	lastUsed := map[string]string{}
	oldUses := map[string]map[string]time.Time{}
	for key, value := range records {
		node, name, _ := strings.Cut(strings.TrimPrefix(key, loginKeys), "/")
		name, isOldUse := strings.CutSuffix(name, oldUseSuffix)
		if !isOldUse {
			if !isOld(value, now) && !isFormer(value) {
				lastUsed[name] = max(lastUsed[name], string(value))
			}
			continue
		}

		at, err := time.Parse(time.RFC3339Nano, string(value))
		if err == nil && !at.Before(accounts[name].Old.Replaced) {
			if oldUses[name] == nil {
				oldUses[name] = map[string]time.Time{}
			}
			oldUses[name][node] = at
		}
	}

	var all []Usage
	for _, name := range slices.Sorted(maps.Keys(accounts)) {
		account := accounts[name]
		u := Usage{Name: name, Expires: account.Expires, LastUsed: lastUsed[name]}
		if account.hasOldPassword(now) {
			u.OldUntil = account.Old.Until
			u.OldUses = oldUses[name]
		}
		all = append(all, u)
	}
	return all, nil
}

package registrytest

import (
	"context"
	"testing"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
)

// settings is an in-memory store of catalog settings.
type settings map[string]string

// Setting implements access.Settings.
func (s settings) Setting(_ context.Context, key string, _ bool) ([]byte, error) {
	return []byte(s[key]), nil
}

// Settings implements access.Settings. It always returns an empty result.
func (s settings) Settings(context.Context, string, bool) (map[string][]byte, error) { return nil, nil }

// SetSetting implements access.Settings. It discards the value, which the tests never read.
func (s settings) SetSetting(context.Context, string, []byte) error { return nil }

// WithPermissions returns a setup with the given permissions document and the users alice and bob. Each password is
// "password of " followed by the user name.
func WithPermissions(t testing.TB, perms string) HostedSetup {
	t.Helper()
	farm := settings{access.PermissionsKey: perms}
	for _, name := range []string{"alice", "bob"} {
		hash, err := bcrypt.GenerateFromPassword([]byte("password of "+name), bcrypt.MinCost)
		if err != nil {
			t.Fatal(err)
		}
		farm[access.UserKeys+name] = string(hash)
	}

	authority := access.NewAuthority(HostedPrefix, farm, func() bool { return true }, DiscardLogger())
	cfg := HostedConfig()
	cfg.Access = access.NewPolicy(HostedPrefix,
		func(ctx context.Context, creds auth.Credential) (access.Grant, bool, error) {
			g, err := authority.Grant(ctx, "n1", creds)
			return g, true, err
		}, DiscardLogger())
	return cfg
}

package access_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync"
	"testing"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
)

// A changingFarm calls change once, after the first read of a password's hash.
type changingFarm struct {
	*farm
	once   sync.Once
	change func()
}

// Setting implements access.Settings.
func (f *changingFarm) Setting(ctx context.Context, key string, stale bool) ([]byte, error) {
	if strings.HasPrefix(key, access.UserKeys) {
		defer f.once.Do(f.change)
	}
	return f.farm.Setting(ctx, key, stale)
}

// A member can delay the check of its login, by sending other passwords first.
func TestAChangeDuringTheCheckOfALoginCountsForItsCommand(t *testing.T) {
	_, hash, _ := strings.Cut(strings.TrimSpace(line(t, "alice", "new")), ":")
	for name, c := range map[string]struct {
		key, value string
		want       error
	}{
		"a new password": {access.UserKeys + "alice", hash, oci.ErrUnauthorized},
		"a removed user": {access.UserKeys + "alice", "", oci.ErrUnauthorized},
		"fewer rights":   {access.RightsKey, `rules: [{match: "*", who: [alice], allow: [read]}]`, oci.ErrDenied},
		"equal rights":   {access.RightsKey, "rules: []", nil},
	} {
		f := newFarm(t, access.DefaultRights, line(t, "alice", "old"))
		a := access.NewAuthority("farm.internal", &changingFarm{farm: f, change: func() { f.set(c.key, c.value) }}, slog.New(slog.DiscardHandler))
		if err := a.Authorize(t.Context(), "mallory", basic("alice", "old"), "app", access.Write); !errors.Is(err, c.want) {
			t.Errorf("%s: Authorize = %v; want %v", name, err, c.want)
		}
	}
}

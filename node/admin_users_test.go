package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
)

func TestRestoreKeepsUsersAndPermissions(t *testing.T) {
	backend := adminBackend{runNode(t)}
	const hash = "$2a$04$Xq3vTn8sWb5yKd1mRf7uJeL/NiuSDWo6monfgkcub8.e1LdZp/KR6"
	const permissions = "rules: [{match: farm.internal/team/*, who: alice, allow: read}]\n"
	htpasswd := []byte("alice:" + hash + "\nbob:" + hash + "\n")
	if err := backend.SetUsers(t.Context(), htpasswd, adminapi.UserOptions{}); err != nil {
		t.Fatal(err)
	}
	if err := backend.SetPermissions(t.Context(), []byte(permissions)); err != nil {
		t.Fatal(err)
	}

	for i := range 200 { // Add login records, which share a key prefix with the users and permissions.
		err := backend.apply(t.Context(), catalog.SetSetting{
			Key:   fmt.Sprintf("%slogin/node/user%d", access.Keys, i),
			Value: []byte("2026-01-31"),
		})
		if err != nil {
			t.Fatal(err)
		}
	}

	ctx, stop := context.WithCancel(t.Context())
	var attacker sync.WaitGroup
	attacker.Go(func() { // Watch for a moment in which no permission rules are in effect.
		for ctx.Err() == nil {
			if got, err := backend.n.catalog.Setting(ctx, access.PermissionsKey, true); err == nil && len(got) == 0 {
				t.Error("permission rules were empty during the restore; want them to stay in effect")
				return
			}
			time.Sleep(time.Millisecond)
		}
	})

	report, err := backend.RestoreCatalog(t.Context(), adminapi.Restore{Force: true})
	stop()
	attacker.Wait()
	if err != nil {
		t.Fatal(err)
	}

	if !slices.Equal(report.Users, []string{"alice", "bob"}) {
		t.Errorf("RestoreCatalog() reported users %v; want [alice bob]", report.Users)
	}
	if users, err := backend.Users(t.Context()); err != nil || !slices.Equal(users, []string{"alice", "bob"}) {
		t.Errorf("Users after the restore = %v, %v; want alice and bob", users, err)
	}
	if got, err := backend.Permissions(t.Context()); err != nil || string(got) != permissions {
		t.Errorf("Permissions() after the restore = %q, %v; want %q", got, err, permissions)
	}
}

// Earlier releases accepted such names, so existing accounts must remain manageable.
func TestSetUsersRejectsNewInvisibleNames(t *testing.T) {
	backend := adminBackend{runNode(t)}
	const hash = "$2a$04$Xq3vTn8sWb5yKd1mRf7uJeL/NiuSDWo6monfgkcub8.e1LdZp/KR6"
	set := func(name string) error {
		return backend.SetUsers(t.Context(), []byte("Zoë Ng:"+hash+"\n"+name+":"+hash), adminapi.UserOptions{})
	}

	for _, name := range []string{"al\u202eice", "al\u200bice", "al\u009bice", "al\u2028ice"} {
		if err := set(name); !errors.Is(err, adminapi.ErrInvalid) {
			t.Errorf("SetUsers(%q) = %v; want ErrInvalid", name, err)
		}
	}
	if users, err := backend.Users(t.Context()); err != nil || len(users) > 0 {
		t.Errorf("Users() after the rejected requests = %q, %v; want none", users, err)
	}

	const existing = "b\u202eob"
	err := backend.apply(t.Context(), catalog.SetSetting{Key: access.UserKeys + existing, Value: []byte("old hash")})
	if err := errors.Join(err, set(existing), backend.RemoveUser(t.Context(), existing)); err != nil {
		t.Errorf("changing and removing the existing user %q = %v; want no error", existing, err)
	}
}

package node

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/catalog"
)

func TestUsersAndRightsSurviveARestoreOfTheCatalog(t *testing.T) {
	o := adminBackend{runNode(t)}
	const hash = "$2a$04$Xq3vTn8sWb5yKd1mRf7uJeL/NiuSDWo6monfgkcub8.e1LdZp/KR6"
	const rights = "rules: [{match: farm.internal/team/*, who: alice, allow: read}]\n"
	if err := o.SetUsers(t.Context(), []byte("alice:"+hash+"\nbob:"+hash+"\n")); err != nil {
		t.Fatal(err)
	}
	if err := o.SetPermissions(t.Context(), []byte(rights)); err != nil {
		t.Fatal(err)
	}
	for i := range 200 { // records of logins
		if err := o.apply(t.Context(), catalog.SetSetting{
			Key:   fmt.Sprintf("%slogin/node/user%d", access.Keys, i),
			Value: []byte("2026-01-31"),
		}); err != nil {
			t.Fatal(err)
		}
	}
	ctx, stop := context.WithCancel(t.Context())
	var attacker sync.WaitGroup
	attacker.Go(func() { // waits for a moment without rights
		for ctx.Err() == nil {
			if got, err := o.n.catalog.Setting(ctx, access.RightsKey, true); err == nil && len(got) == 0 {
				t.Error("during the restore, the farm had no rights")
				return
			}
			time.Sleep(time.Millisecond)
		}
	})
	report, err := o.RestoreCatalog(t.Context(), adminapi.Restore{Force: true})
	stop()
	attacker.Wait()
	if err != nil {
		t.Fatal(err)
	}
	if !slices.Equal(report.Users, []string{"alice", "bob"}) {
		t.Errorf("the report lists the users %v; want alice and bob", report.Users)
	}
	if users, err := o.Users(t.Context()); err != nil || !slices.Equal(users, []string{"alice", "bob"}) {
		t.Errorf("Users after the restore = %v, %v; want alice and bob", users, err)
	}
	if got, err := o.Permissions(t.Context()); err != nil || string(got) != rights {
		t.Errorf("Rights after the restore = %q, %v; want %q", got, err, rights)
	}
}

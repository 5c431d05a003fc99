package auth_test

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
)

var app = oci.Repository{Upstream: "docker.io", Path: "library/app"}

func TestPermissionCacheEntriesBecomeStaleThenExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := auth.NewPermissions(10)
		k := auth.NewSecret().KeyOf("Bearer a")
		p.Grant(k, app, time.Minute, time.Hour)

		for _, at := range []struct {
			after        time.Duration
			fresh, known bool
		}{
			{0, true, true},
			{59 * time.Second, true, true},
			{time.Second, false, true},
			{time.Hour - time.Second, false, true},
			{time.Second, false, false},
		} {
			time.Sleep(at.after)
			permission, fresh, known := p.Get(k, app)
			if fresh != at.fresh || known != at.known || known && permission.Err() != nil {
				t.Errorf("Get() after another %v = %v, fresh %v, known %v; want fresh %v, known %v",
					at.after, permission, fresh, known, at.fresh, at.known)
			}
		}

		if p.Len() != 0 {
			t.Errorf("cache has %d entries after the permission expired; want 0", p.Len())
		}
	})
}

func TestPermissionCacheReplacesGrantWithDenial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := auth.NewPermissions(10)
		k := auth.NewSecret().KeyOf("Bearer a")
		p.Grant(k, app, time.Minute, time.Hour)

		p.Deny(k, app, auth.Denied, time.Minute)
		permission, fresh, known := p.Get(k, app)
		if !errors.Is(permission.Err(), oci.ErrDenied) || !fresh || !known {
			t.Errorf("Get() after Deny = %v (fresh: %v, known: %v); want a fresh Denied entry",
				permission, fresh, known)
		}

		time.Sleep(time.Minute)
		if permission, _, known := p.Get(k, app); known {
			t.Errorf("Get() after the denial expired = %v; want no entry", permission)
		}

		p.Deny(k, app, auth.NotFound, time.Minute)
		p.Grant(k, app, time.Minute, 0)
		if permission, _, _ := p.Get(k, app); permission != auth.Granted {
			t.Errorf("Get() after Grant = %v; want Granted", permission)
		}

		p.Forget(k, app)
		if permission, _, known := p.Get(k, app); known || !errors.Is(permission.Err(), oci.ErrUnavailable) {
			t.Errorf("Get() after Forget = %v (known: %v); want no entry", permission, known)
		}
	})
}

func TestPermissionCacheIsKeyedByCredentialAndRepository(t *testing.T) {
	secret := auth.NewSecret()
	p := auth.NewPermissions(10)
	p.Grant(secret.KeyOf("Bearer a"), app, time.Minute, 0)

	if _, _, known := p.Get(secret.KeyOf("Bearer b"), app); known {
		t.Error("Get() found an entry for a different credential; want none")
	}

	for _, other := range []oci.Repository{
		{Upstream: "quay.io", Path: app.Path}, {Upstream: app.Upstream, Path: "library/app2"},
	} {
		if _, _, known := p.Get(secret.KeyOf("Bearer a"), other); known {
			t.Errorf("Get() found an entry for unrelated repository %s; want none", other)
		}
	}
}

func TestPermissionCacheKeepsGrantsDespiteManyDenials(t *testing.T) {
	secret := auth.NewSecret()
	p := auth.NewPermissions(100)
	good := secret.KeyOf("Bearer good")
	p.Grant(good, app, time.Hour, 0)

	for i := range 100_000 {
		p.Deny(secret.KeyOf(auth.Credential(fmt.Sprintf("Bearer %d", i))), app, auth.Denied, time.Hour)
	}

	if permission, fresh, _ := p.Get(good, app); permission != auth.Granted || !fresh {
		t.Errorf("Get() after 100,000 denials for other credentials = %v (fresh: %v); want a fresh Granted entry",
			permission, fresh)
	}
	if p.Len() > 101 {
		t.Errorf("cache has %d entries; want at most 101 (1 grant and 100 denials)", p.Len())
	}
}

func TestPermissionCacheKeepsRecentlyUsedEntry(t *testing.T) {
	secret := auth.NewSecret()
	p := auth.NewPermissions(100)
	used := secret.KeyOf("Bearer used")
	p.Grant(used, app, time.Hour, 0)

	for i := range 10_000 {
		p.Grant(secret.KeyOf(auth.Credential(fmt.Sprintf("Bearer %d", i))), app, time.Hour, 0)
		if _, _, known := p.Get(used, app); !known {
			t.Fatalf("adding entry %d evicted the most recently used entry; want it to stay cached", i)
		}
	}

	if p.Len() != 100 {
		t.Errorf("Len() = %d; want 100", p.Len())
	}
}

func TestPermissionCacheIsSafeForConcurrentUse(t *testing.T) {
	secret := auth.NewSecret()
	p := auth.NewPermissions(16)

	var wg sync.WaitGroup
	for g := range 8 {
		wg.Go(func() {
			for i := range 2000 {
				k := secret.KeyOf(auth.Credential(fmt.Sprintf("Bearer %d", i%40)))
				switch (g + i) % 4 {
				case 0:
					p.Grant(k, app, time.Minute, 0)
				case 1:
					p.Deny(k, app, auth.Unauthorized, time.Minute)
				case 2:
					p.Forget(k, app)
				default:
					permission, _, known := p.Get(k, app)
					if known && permission != auth.Granted && permission != auth.Unauthorized {
						t.Errorf("Get() = %v; want Granted or Unauthorized", permission)
					}
				}
			}
		})
	}
	wg.Wait()

	if p.Len() > 32 {
		t.Errorf("Len() = %d; want at most 32", p.Len())
	}
}

func BenchmarkPermission(b *testing.B) {
	secret := auth.NewSecret()
	p := auth.NewPermissions(10_000)
	credential := auth.Credential("Bearer " + string(make([]byte, 1500))) // typical token size
	for i := range 10_000 {
		p.Grant(secret.KeyOf(auth.Credential(fmt.Sprintf("Bearer %d", i))), app, time.Hour, 0)
	}
	p.Grant(secret.KeyOf(credential), app, time.Hour, 0)

	b.ReportAllocs()
	for b.Loop() {
		if _, fresh, _ := p.Get(secret.KeyOf(credential), app); !fresh {
			b.Fatal("Get() found no fresh entry; want a cache hit")
		}
	}
}

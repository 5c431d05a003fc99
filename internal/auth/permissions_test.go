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

func TestAPermissionIsFreshThenStaleThenForgotten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, k := auth.NewPermissions(10), auth.NewSecret().KeyOf("Bearer a")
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
				t.Errorf("after %v more: Get = %v, fresh %v, known %v; want %v, %v",
					at.after, permission, fresh, known, at.fresh, at.known)
			}
		}
		if p.Len() != 0 {
			t.Errorf("%d permissions are kept; want none", p.Len())
		}
	})
}

func TestARefusalEndsAPermission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, k := auth.NewPermissions(10), auth.NewSecret().KeyOf("Bearer a")
		p.Grant(k, app, time.Minute, time.Hour)
		p.Deny(k, app, auth.Denied, time.Minute)
		permission, fresh, known := p.Get(k, app)
		if !errors.Is(permission.Err(), oci.ErrDenied) || !fresh || !known {
			t.Errorf("Get after a refusal = %v, %v, %v; want denied, fresh", permission, fresh, known)
		}
		time.Sleep(time.Minute)
		if permission, _, known := p.Get(k, app); known {
			t.Errorf("Get after the refusal has expired = %v; want nothing, nothing stale either", permission)
		}
		p.Deny(k, app, auth.NotFound, time.Minute)
		p.Grant(k, app, time.Minute, 0)
		if permission, _, _ := p.Get(k, app); permission != auth.Granted {
			t.Errorf("Get after a new permission = %v; want Granted", permission)
		}
		p.Forget(k, app)
		if permission, _, known := p.Get(k, app); known || !errors.Is(permission.Err(), oci.ErrUnavailable) {
			t.Errorf("Get after Forget = %v, known %v; want nothing", permission, known)
		}
	})
}

func TestAPermissionIsForOneCredentialAndOneRepository(t *testing.T) {
	secret, p := auth.NewSecret(), auth.NewPermissions(10)
	p.Grant(secret.KeyOf("Bearer a"), app, time.Minute, 0)
	if _, _, known := p.Get(secret.KeyOf("Bearer b"), app); known {
		t.Error("another credential has the permission, too")
	}
	for _, other := range []oci.Repository{
		{Upstream: "quay.io", Path: app.Path}, {Upstream: app.Upstream, Path: "library/app2"},
	} {
		if _, _, known := p.Get(secret.KeyOf("Bearer a"), other); known {
			t.Errorf("the permission holds for %s, too", other)
		}
	}
}

func TestWrongCredentialsPushOutNoPermission(t *testing.T) {
	secret, p := auth.NewSecret(), auth.NewPermissions(100)
	good := secret.KeyOf("Bearer good")
	p.Grant(good, app, time.Hour, 0)
	for i := range 100_000 {
		p.Deny(secret.KeyOf(auth.Credential(fmt.Sprintf("Bearer %d", i))), app, auth.Denied, time.Hour)
	}
	if permission, fresh, _ := p.Get(good, app); permission != auth.Granted || !fresh {
		t.Errorf("Get after 100,000 refusals = %v, %v; want it granted", permission, fresh)
	}
	if p.Len() > 101 {
		t.Errorf("%d permissions are kept; want at most 101", p.Len())
	}
}

func TestPermissionsInUseStayLongest(t *testing.T) {
	secret, p := auth.NewSecret(), auth.NewPermissions(100)
	used := secret.KeyOf("Bearer used")
	p.Grant(used, app, time.Hour, 0)
	for i := range 10_000 {
		p.Grant(secret.KeyOf(auth.Credential(fmt.Sprintf("Bearer %d", i))), app, time.Hour, 0)
		if _, _, known := p.Get(used, app); !known {
			t.Fatalf("pushed out by the %dth permission that is not used", i)
		}
	}
	if p.Len() != 100 {
		t.Errorf("%d permissions are kept; want 100", p.Len())
	}
}

func TestPermissionsFromManyGoroutines(t *testing.T) {
	secret, p := auth.NewSecret(), auth.NewPermissions(16)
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
					if permission, _, known := p.Get(k, app); known &&
						permission != auth.Granted && permission != auth.Unauthorized {
						t.Errorf("Get = %v; want what was set", permission)
					}
				}
			}
		})
	}
	wg.Wait()
	if p.Len() > 32 {
		t.Errorf("%d permissions are kept; want at most 32", p.Len())
	}
}

func BenchmarkPermission(b *testing.B) {
	secret, p := auth.NewSecret(), auth.NewPermissions(10_000)
	credential := auth.Credential("Bearer " + string(make([]byte, 1500))) // a token of a common size
	for i := range 10_000 {
		p.Grant(secret.KeyOf(auth.Credential(fmt.Sprintf("Bearer %d", i))), app, time.Hour, 0)
	}
	p.Grant(secret.KeyOf(credential), app, time.Hour, 0)
	b.ReportAllocs()
	for b.Loop() {
		if _, fresh, _ := p.Get(secret.KeyOf(credential), app); !fresh {
			b.Fatal("not remembered")
		}
	}
}

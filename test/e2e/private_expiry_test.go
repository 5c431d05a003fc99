//go:build system

package e2e

import (
	"bufio"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// After the upstream revokes a permission, clients that fetch a token for each pull are denied immediately. If a client
// sends a password, the node fetches a token on its behalf, so the client keeps access until both that token and
// auth_ttl have expired.
func TestPrivateImageDeniedAfterAccessIsRevoked(t *testing.T) {
	t.Parallel()
	for _, p := range []authConfig{
		{upstream: "auth_ttl: 1s, "}, {upstream: "auth_ttl: 1s, ", credentials: true},
	} {
		t.Run(p.String(), func(t *testing.T) {
			t.Parallel()
			f := newPrivateFarm(t, 2, p, "containerd", "ctr", "podman", "skopeo")
			const repo, name = "team/secret", "docker.io/team/secret:1"
			secret := f.addPrivateImage(t, repo, 90)
			clients := f.privateClients(t, f.hosts[0])
			pull := func(c privateClient) func(context.Context) error {
				return func(ctx context.Context) error {
					got, err := c.pull(ctx, alice, name)
					return verifyImage(secret, got, err)
				}
			}

			for _, c := range clients {
				if c.usesFarm {
					f.within(t, pullTime, c.name+" pull as alice", pull(c))
				}
			}

			f.hub.SetReaders(repo, farmUser.User)
			for _, c := range clients {
				if c.usesFarm && !c.sendsPassword {
					f.checkDenied(t, c.name+" pull as alice after permission was revoked", repo, pull(c))
				}
			}

			f.hub.RevokeTokens()
			for _, c := range clients {
				if !c.usesFarm {
					continue
				}
				f.within(t, pullTime, "wait for alice to lose access with "+c.name, func(ctx context.Context) error {
					return process.Poll(ctx, func(ctx context.Context) error {
						if pull(c)(ctx) == nil {
							return errNotYet
						}
						return ctx.Err()
					})
				})
				f.checkDenied(t, c.name+" pull as alice after tokens were revoked", repo, pull(c))
			}
		})
	}
}

// While the upstream is down, a cached authorization remains valid for auth_stale_ttl. This helps clients that resend
// the same credentials, as crane does with its password. Clients that need a new token for each pull are denied.
func TestOutageHonorsCachedAuthorizationUntilExpiry(t *testing.T) {
	systemtest.OnlyLong(t, "auth_stale_ttl can expire too early on a busy machine; mirror/farmtest covers this case")
	t.Parallel()
	const stale = 20 * time.Second
	f := newPrivateFarm(t, 2, authConfig{upstream: fmt.Sprintf("auth_ttl: 1s, auth_stale_ttl: %v, ", stale)},
		"containerd", "ctr")
	const repo, name = "team/secret", "docker.io/team/secret:1"
	secret := f.addPrivateImage(t, repo, 91)
	daemon, err := f.hosts[0].StartContainerd(f.ctx)
	if err != nil {
		t.Fatal(err)
	}

	crane := func(who netfarm.Credentials) func(context.Context) error {
		return func(ctx context.Context) error {
			got, err := f.cranePull(ctx, f.hosts[0], who, name)
			return verifyImage(secret, got, err)
		}
	}
	ctr := func(ctx context.Context) error { _, err := ctrPull(ctx, daemon, alice, name); return err }

	f.within(t, pullTime, "ctr pull as alice", ctr)
	start := time.Now()
	f.within(t, pullTime, "crane pull as alice", crane(alice))
	down := f.hub.MustFault(hub.Fault{Do: hub.Down})

	f.within(t, stale, "crane pull as alice with stale authorization", func(ctx context.Context) error {
		for f.metric(t, 0, "p2pd_mirror_stale_permissions_total") == 0 {
			if err := crane(alice)(ctx); err != nil {
				return err
			}
		}
		return crane(alice)(ctx)
	})
	f.checkNotServed(t, "crane pull as bob during upstream outage", repo, crane(bob))
	f.checkNotServed(t, "anonymous crane pull during upstream outage", repo, crane(noAuth))
	f.checkNotServed(t, "ctr pull as alice during token service outage", repo, ctr)

	if err := f.hub.ClearFault(down); err != nil {
		t.Fatal(err)
	}
	f.hub.MustFault(hub.Fault{Kind: hub.Manifest, Do: hub.Down}) // token requests succeed, but manifest requests fail
	f.checkNotServed(t, "ctr pull as alice with a new token that cannot be verified", repo, ctr)

	f.within(t, pullTime, "wait for alice's cached authorization to expire", func(ctx context.Context) error {
		return process.Poll(ctx, func(ctx context.Context) error {
			if crane(alice)(ctx) == nil {
				return errNotYet
			}
			return ctx.Err()
		})
	})
	if took := time.Since(start); took < stale {
		t.Errorf("alice's cached authorization expired after %v; want at least %v", took, stale)
	}
	f.checkNotServed(t, "crane pull as alice after auth_stale_ttl expired", repo, crane(alice))
	checkDownloadCount(t, f.hub, secret, 1)
}

// metric returns the value of an unlabelled counter from the given host's node.
func (f *privateFarm) metric(t *testing.T, host int, name string) (value float64) {
	t.Helper()
	resp, err := f.hosts[host].Client().Get("http://127.0.0.1:5080/metrics")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()

	lines := bufio.NewScanner(resp.Body)
	for lines.Scan() {
		if rest, ok := strings.CutPrefix(lines.Text(), name+" "); ok {
			if _, err := fmt.Sscan(rest, &value); err != nil {
				t.Fatalf("parse metric %s: %v", name, err)
			}
			return value
		}
	}

	t.Fatalf("host %d: metric %s not found in /metrics (read error: %v)", host+1, name, lines.Err())
	return 0
}

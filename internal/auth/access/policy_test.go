package access_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/oci"
)

func pattern(t testing.TB, text string) auth.Pattern {
	t.Helper()
	p, err := auth.ParsePattern(text)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// farm is an in-memory fake of the catalog settings that hold users and access rules.
type farm struct {
	started time.Time

	mu       sync.Mutex
	settings map[string]string
	lagging  bool         // if true, stale reads return no settings
	written  int          // number of successful SetSetting calls
	listed   atomic.Int64 // number of Settings calls
	writeErr error        // if non-nil, SetSetting fails with this error
}

// newFarm returns a farm with the given YAML access rules and htpasswd lines. Empty rules disable access control.
func newFarm(t testing.TB, rules string, users ...string) *farm {
	t.Helper()
	f := &farm{started: time.Now(), settings: map[string]string{}}
	f.set(access.PermissionsKey, rules)

	for _, text := range users {
		parsed, err := access.ParseHtpasswd([]byte(text))
		if err != nil {
			t.Fatal(err)
		}
		for user, hash := range parsed {
			f.set(access.UserKeys+user, hash)
		}
	}
	return f
}

func (f *farm) set(key, value string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.settings[key] = value
}

// Setting implements access.Settings.
func (f *farm) Setting(_ context.Context, key string, stale bool) ([]byte, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if stale && f.lagging {
		return nil, nil
	}
	return []byte(f.settings[key]), nil
}

// Settings implements access.Settings.
func (f *farm) Settings(_ context.Context, prefix string, _ bool) (map[string][]byte, error) {
	f.listed.Add(1)
	found := map[string][]byte{}
	for _, key := range f.keys(prefix) {
		found[key], _ = f.Setting(context.Background(), key, true)
	}
	return found, nil
}

// SetSetting implements access.Settings.
func (f *farm) SetSetting(ctx context.Context, key string, value []byte) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := errors.Join(f.writeErr, ctx.Err()); err != nil {
		return err
	}

	f.written++
	if value == nil {
		delete(f.settings, key)
	} else {
		f.settings[key] = string(value)
	}
	return nil
}

// keys returns the keys of all settings that begin with prefix, sorted.
func (f *farm) keys(prefix string) []string {
	f.mu.Lock()
	defer f.mu.Unlock()
	return slices.DeleteFunc(slices.Sorted(maps.Keys(f.settings)), func(key string) bool {
		return !strings.HasPrefix(key, prefix)
	})
}

// writes returns the number of successful SetSetting calls.
func (f *farm) writes() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.written
}

// failWrites makes subsequent SetSetting calls fail with err. A nil error lets them succeed again.
func (f *farm) failWrites(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.writeErr = err
}

// age returns how long the farm has existed.
func (f *farm) age() time.Duration { return time.Since(f.started) }

func (f *farm) authority() *access.Authority {
	return access.NewAuthority("farm.internal", f, func() bool { return true }, slog.New(slog.DiscardHandler))
}

// voter returns the Policy of a catalog voter, which checks credentials locally.
func (f *farm) voter() *access.Policy {
	authority := f.authority()
	return access.NewPolicy("farm.internal",
		func(ctx context.Context, creds auth.Credential) (access.Grant, bool, error) {
			g, err := authority.Grant(ctx, "n1", creds)
			return g, true, err
		}, slog.New(slog.DiscardHandler))
}

// rulesYAML formats access rules as a YAML document.
func rulesYAML(rules ...access.Rule) string {
	var text strings.Builder
	text.WriteString("rules:\n")
	for _, r := range rules {
		who := make([]string, len(r.Who))
		for i, name := range r.Who {
			who[i] = strconv.Quote(name)
		}
		fmt.Fprintf(&text, "- {match: farm.internal/%v, who: [%s], allow: [%v]}\n",
			r.Match, strings.Join(who, ", "), r.Allow)
	}
	return text.String()
}

// request returns a request by c to perform action on the hosted repository at path.
func request(c auth.Caller, path string, action auth.Action) auth.Request {
	return auth.Request{Caller: c, Repository: oci.Repository{Upstream: "farm.internal", Path: path}, Action: action}
}

const all = auth.Read | auth.Write | auth.Delete

// In a farm without users, loopback clients have full access and other clients can only read.
func TestPolicyWithoutUsersDeniesRemoteWrites(t *testing.T) {
	p := newFarm(t, "").voter()
	for _, authorization := range []auth.Credential{"", basic("a", "b"), "Bearer x"} { // credentials are ignored
		local := auth.Caller{Authorization: authorization, Local: true}
		remote := auth.Caller{Authorization: authorization}

		for _, action := range []auth.Action{auth.Read, auth.List, auth.Write, auth.Delete} {
			if err := p.Allow(t.Context(), request(local, "team/app", action)); err != nil {
				t.Errorf("Allow(%v) over loopback = %v; want nil", action, err)
			}

			err := p.Allow(t.Context(), request(remote, "team/app", action))
			reading := action == auth.Read || action == auth.List
			if (err == nil) != reading || p.Everywhere(t.Context(), remote, action) != reading {
				t.Errorf("Allow(%v) for a remote client = %v; want read-only access to all repositories", action, err)
			}
			if !reading && (!errors.Is(err, oci.ErrDenied) || !strings.Contains(err.Error(), "p2pctl user add")) {
				t.Errorf("remote Allow(%v) = %v; want ErrDenied with advice to run p2pctl user add", action, err)
			}
		}

		if err := p.Login(t.Context(), remote); err != nil {
			t.Errorf("Login() in a farm without users = %v; want nil", err)
		}
	}
}

// Under the default rules, only users can read and write, regardless of the client's address.
func TestPolicyWithUsersDeniesAnonymousClients(t *testing.T) {
	p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).voter()
	for _, local := range []bool{true, false} {
		anonymous := auth.Caller{Local: local}
		alice := auth.Caller{Local: local, Authorization: basic("alice", "a")}
		for _, action := range []auth.Action{auth.Read, auth.List, auth.Write, auth.Delete} {
			err := p.Allow(t.Context(), request(anonymous, "team/app", action))
			if !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("anonymous Allow(%v, local=%v) = %v; want ErrUnauthorized", action, local, err)
			}

			err = p.Allow(t.Context(), request(alice, "team/app", action))
			if err != nil || !p.Everywhere(t.Context(), alice, action) {
				t.Errorf("Allow(%v, local=%v) as alice = %v; want the action to be allowed on all repositories",
					action, local, err)
			}
		}
	}
}

// Invalid credentials are rejected even for repositories that allow anonymous access.
func TestPolicyRejectsInvalidCredentials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // virtual time skips the delay after failed logins
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).voter()
		for _, authorization := range []auth.Credential{basic("alice", "b"), "Bearer x"} {
			// Set UsesFarmName for the bearer token. Otherwise, the policy may assume that the token is meant for an
			// upstream registry.
			c := auth.Caller{Authorization: authorization, UsesFarmName: authorization == "Bearer x"}
			if err := p.Allow(t.Context(), request(c, "team/app", auth.Read)); !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("Allow() with invalid credentials = %v; want ErrUnauthorized", err)
			}
			if p.Everywhere(t.Context(), c, auth.Read) {
				t.Error("caller with invalid credentials may read all repositories; want access denied")
			}
			if err := p.Login(t.Context(), c); !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("Login() with invalid credentials = %v; want ErrUnauthorized", err)
			}
		}
	})
}

func TestBasicAuthIsOfferedOnlyOnFarmHostName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // virtual time skips the delay after failed logins
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).voter()
		for _, authorization := range []auth.Credential{"", basic("alice", "b"), "Bearer x"} {
			for usesFarmName, want := range map[bool]string{true: `Basic realm="farm.internal"`, false: ""} {
				c := auth.Caller{Authorization: authorization, UsesFarmName: usesFarmName}
				for op, err := range map[string]error{
					"Allow": p.Allow(t.Context(), request(c, "team/app", auth.Write)),
					"Login": p.Login(t.Context(), c),
				} {
					unauthorized, ok := errors.AsType[*auth.UnauthorizedError](err)
					if !ok || unauthorized.Challenge != want {
						t.Errorf("%s(UsesFarmName=%v) = %#v; want challenge %q", op, usesFarmName, err, want)
					}
					if !usesFarmName && ok && !strings.Contains(unauthorized.Message, "farm.internal") {
						t.Errorf("%s() error = %q; want it to mention farm.internal", op, unauthorized.Message)
					}
				}
			}
		}
	})
}

func TestPolicyEnforcesRules(t *testing.T) {
	p := newFarm(t, `
rules:
- {match: farm.internal/team/*, who: alice, allow: [read, write, delete]}
- {match: farm.internal/team/*, who: "*", allow: read}
- {match: farm.internal/public/app, who: anonymous, allow: read}
- {match: farm.internal/public/app, who: [bob], allow: write}
- {match: farm.internal/closed/*, who: [], allow: []}
`, htpasswd(t, "alice", "a"), htpasswd(t, "bob", "b"), htpasswd(t, "anna", "c")).voter()
	anonymous := auth.Caller{Local: true}
	alice := caller("alice", "a")
	bob := caller("bob", "b")

	for _, c := range []struct {
		who     auth.Caller
		path    string
		allowed auth.Action
	}{
		{anonymous, "team/app", 0},
		{alice, "team/app", all},
		{bob, "team/app", auth.Read},
		{anonymous, "public/app", auth.Read},
		{bob, "public/app", auth.Read | auth.Write},
		{alice, "public/app", auth.Read},
		{anonymous, "closed/a", 0},
		{alice, "closed/a", 0},
		{anonymous, "other", 0},
		{bob, "other", 0},
		{bob, "team", 0}, // team/* does not match team itself
	} {
		for _, action := range []auth.Action{auth.Read, auth.Write, auth.Delete} {
			err := p.Allow(t.Context(), request(c.who, c.path, action))
			if (err == nil) != (c.allowed&action != 0) {
				t.Errorf("Allow(%v, %s) = %v; want the allowed actions to be [%v]", action, c.path, err, c.allowed)
			}

			want := oci.ErrDenied
			if c.who.Authorization == "" {
				want = oci.ErrUnauthorized
			}
			if err != nil && !errors.Is(err, want) {
				t.Errorf("Allow(%v, %s) = %v; want %v", action, c.path, err, want)
			}
		}

		listed := p.Allow(t.Context(), request(c.who, c.path, auth.List)) == nil
		if listed != (c.allowed&auth.Read != 0) {
			t.Errorf("permission to list repository %s = %v; want it to match the read permission", c.path, listed)
		}
	}

	for who, c := range map[string]auth.Caller{"anonymous": anonymous, "alice": alice} {
		if p.Everywhere(t.Context(), c, auth.Read) {
			t.Errorf("caller %s may read all repositories; want closed/* to be unreadable", who)
		}
	}
}

// If Policy.Everywhere reports that an action is allowed on all repositories, Policy.Allow must allow it on each one.
// The test tries all pairs of sample rules.
func TestGlobalPermissionAppliesToEveryRepository(t *testing.T) {
	f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"))
	p := f.voter()

	patterns := []string{"*", "team/*", "team/app"}
	userLists := [][]string{nil, {"alice"}, {access.WhoAll}, {access.WhoAnonymous}, {"bob"}}
	allowed := []auth.Action{0, auth.Read, auth.Write, all}
	var rules []access.Rule
	for _, text := range patterns {
		for _, who := range userLists {
			for _, allow := range allowed {
				rules = append(rules, access.Rule{Match: pattern(t, text), Who: who, Allow: allow})
			}
		}
	}

	checked := 0
	for _, a := range rules {
		for _, b := range rules {
			f.set(access.PermissionsKey, rulesYAML(a, b))
			for _, c := range []auth.Caller{{}, caller("alice", "a")} {
				for _, action := range []auth.Action{auth.Read, auth.Write, auth.List} {
					if !p.Everywhere(t.Context(), c, action) {
						continue
					}
					checked++
					for _, path := range []string{"other", "team", "team/app", "team/app/x"} {
						if err := p.Allow(t.Context(), request(c, path, action)); err != nil {
							t.Fatalf("rules %+v and %+v allow %v on all repositories, but access to %s was denied: %v",
								a, b, action, path, err)
						}
					}
				}
			}
		}
	}

	if checked == 0 {
		t.Error("no pair of rules allowed an action on all repositories, so nothing was checked")
	}
}

func TestTokenWithCatalogScopeAllowsOnlyListing(t *testing.T) {
	s := newTokenService(t)
	p := withTokens(t, s.keys())
	c := bearer(s.token(grant("", nil,
		claims{"access": []any{map[string]any{"type": "registry", "name": "catalog", "actions": []string{"*"}}}})))

	if !p.Everywhere(t.Context(), c, auth.List) ||
		p.Everywhere(t.Context(), c, auth.Read) || p.Allow(t.Context(), request(c, "a", auth.Read)) == nil {
		t.Error("token with catalog scope has the wrong permissions; want list access but no read access")
	}
}

func TestPolicyAcceptsPasswordsAndTokens(t *testing.T) {
	s := newTokenService(t)
	p := newFarm(t, tokenDocument(s.keys()), htpasswd(t, "alice", "a")).voter()

	token := s.token(grant("team/app", []string{"pull", "push"}))
	for _, c := range []auth.Caller{caller("alice", "a"), bearer(token)} {
		if err := p.Allow(t.Context(), request(c, "team/app", auth.Write|auth.Read)); err != nil {
			t.Errorf("Allow() with a valid password or token = %v; want nil", err)
		}
	}

	err := p.Allow(t.Context(), request(auth.Caller{UsesFarmName: true}, "team/app", auth.Write))
	wantChallenge(t, err, "Bearer ")
	if err == nil {
		t.Error("Allow(anonymous write) = nil; want an error")
	}
}

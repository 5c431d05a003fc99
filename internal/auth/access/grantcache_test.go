package access_test

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/bcrypt"
	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	"github.com/pullonce/pullonce/internal/oci"
)

var clientAddr = netip.MustParseAddr("10.0.0.7")

func basic(user, password string) auth.Credential {
	return auth.Credential("Basic " + base64.StdEncoding.EncodeToString([]byte(user+":"+password)))
}

func caller(user, password string) auth.Caller {
	return auth.Caller{Authorization: basic(user, password), Address: clientAddr}
}

// htpasswd returns an htpasswd line for user, hashed at the minimum bcrypt cost.
func htpasswd(t testing.TB, user, password string) string {
	t.Helper()
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	return user + ":" + string(hash) + "\n"
}

func TestLoginChecksPassword(t *testing.T) {
	php := strings.Replace(htpasswd(t, "carol", "c"), "$2a$", "$2y$", 1)
	synctest.Test(t, func(t *testing.T) { // virtual time skips the delay after failed logins
		p := newFarm(t, access.DefaultPermissions,
			"# users\n\n", htpasswd(t, "alice", "a:b"), htpasswd(t, "bob", "b"), php).voter()

		for _, c := range []auth.Caller{caller("alice", "a:b"), caller("bob", "b"), caller("carol", "c")} {
			for range 2 { // the second login uses the cache
				if err := p.Login(t.Context(), c); err != nil {
					t.Errorf("Login() with the correct password = %v; want nil", err)
				}
			}
		}

		for _, c := range []auth.Caller{
			caller("alice", "a"), caller("bob", ""), caller("dave", "b"), caller("", ""), caller("anonymous", ""),
			{Authorization: "Bearer x"},
			{},
		} {
			if err := p.Login(t.Context(), c); !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("Login() with invalid credentials = %v; want ErrUnauthorized", err)
			}
		}
	})
}

func TestParseHtpasswdReportsInvalidLines(t *testing.T) {
	_, err := access.ParseHtpasswd([]byte(htpasswd(t, "alice", "a") +
		"bob:$apr1$x$y\ncarol:{SHA}secret\ndave\n:" +
		htpasswd(t, "", "x")[1:] + htpasswd(t, "alice", "b") + "erin:$2y$20$" + strings.Repeat("a", 53) + "\n" +
		htpasswd(t, "anonymous", "a") + "frank:$2b$05$short\n"))
	if err == nil {
		t.Fatal("ParseHtpasswd() accepted invalid lines; want an error")
	}

	for _, want := range []string{
		`line 2: user "bob": the password is not hashed with bcrypt`, `line 3: user "carol": the password is not`,
		`line 4: user "dave"`, "line 5: invalid entry: expected one user:hash",
		`line 6: user "alice" appears twice`, `line 7: user "erin": bcrypt cost 20`, `line 8: user "anonymous"`,
		`line 9: user "frank"`,
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("ParseHtpasswd() error does not contain %q: %v", want, err)
		}
	}
	if strings.Contains(err.Error(), "secret") || strings.Contains(err.Error(), "apr1") {
		t.Errorf("ParseHtpasswd() error reveals a password hash: %v", err)
	}
}

func TestUserChangesApplyImmediatelyOnCatalogVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // virtual time skips the delay after failed logins
		f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "old"))
		p := f.voter()
		login := func(password string) error { return p.Login(t.Context(), caller("alice", password)) }
		if err := login("old"); err != nil {
			t.Fatal(err)
		}

		_, hash, _ := strings.Cut(strings.TrimSpace(htpasswd(t, "alice", "new")), ":")
		f.set(access.UserKeys+"alice", hash)
		if err := login("old"); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("Login() with the old password = %v; want ErrUnauthorized", err)
		}
		if err := login("new"); err != nil {
			t.Errorf("Login() with the new password = %v; want nil", err)
		}

		f.set(access.UserKeys+"alice", "")
		if err := login("new"); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("Login() as a removed user = %v; want ErrUnauthorized", err)
		}
	})
}

// A server must enforce the access rules even if its catalog replica does not contain them yet, as can happen just
// after startup.
func TestRulesAreEnforcedDespiteStaleCatalogReplica(t *testing.T) {
	f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"))
	f.lagging = true
	p := f.voter()

	for range 2 {
		err := p.Allow(t.Context(), request(auth.Caller{Local: true}, "app", auth.Write))
		if !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("Allow(anonymous write) = %v; want ErrUnauthorized", err)
		}
	}

	f.set(access.PermissionsKey, "")
	if err := p.Allow(t.Context(), request(auth.Caller{Local: true}, "app", auth.Write)); err != nil {
		t.Errorf("Allow(anonymous write) after disabling access control = %v; want nil", err)
	}
}

func TestLoginDelayIsPerUserAndAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"), htpasswd(t, "bob", "b")).voter()
		took := func(c auth.Caller) time.Duration {
			begin := time.Now()
			_ = p.Login(t.Context(), c)
			return time.Since(begin)
		}

		for i, want := range []string{"0s", "250ms", "500ms", "1s", "2s", "4s", "4s", "4s"} {
			if got := took(caller("alice", fmt.Sprint(i))); got.String() != want {
				t.Errorf("failed login %d took %v; want %s", i+1, got, want)
			}
		}

		elsewhere := caller("alice", "wrong there, too")
		elsewhere.Address = netip.MustParseAddr("10.0.0.8")
		if got := took(elsewhere); got != 0 {
			t.Errorf("login from another address took %v; want no delay", got)
		}
		if got := took(caller("bob", "b")); got != 0 {
			t.Errorf("login as another user took %v; want no delay", got)
		}

		if got := took(caller("alice", "a")); got != 4*time.Second {
			t.Errorf("valid login after failed attempts took %v; want 4s", got)
		}

		_ = took(caller("alice", "x"))
		_ = took(caller("alice", "y"))
		if got := took(caller("alice", "a")); got != 0 {
			t.Errorf("cached login took %v; want no delay", got)
		}

		time.Sleep(15 * time.Minute)
		if got := took(caller("alice", "z")); got != 0 {
			t.Errorf("failed login after 15 idle minutes took %v; want no delay", got)
		}
	})
}

// An attacker on another host must not be able to avoid the login delay by testing guesses against cached credentials.
func TestLoginDelayNotBypassedByCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "99")).voter()
		if err := p.Login(t.Context(), auth.Caller{Authorization: basic("alice", "99"), Local: true}); err != nil {
			t.Fatal(err)
		}

		begin := time.Now()
		for i := range 100 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond) // the attacker abandons delayed attempts
			if p.Login(ctx, caller("alice", fmt.Sprint(i))) == nil {
				t.Errorf("password guess %d succeeded after %v; want it to be delayed", i+1, time.Since(begin))
			}
			cancel()
		}
	})
}

func TestLoginDelayAppliesToUnknownUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).voter()

		took := map[string][]time.Duration{}
		for _, user := range []string{"alice", "nobody"} {
			for i := range 6 {
				begin := time.Now()
				err := p.Login(t.Context(), caller(user, fmt.Sprint("wrong", i)))
				took[user] = append(took[user], time.Since(begin))
				if !errors.Is(err, oci.ErrUnauthorized) {
					t.Errorf("Login() = %v; want ErrUnauthorized", err)
				}
			}
		}

		if !slices.Equal(took["alice"], took["nobody"]) || took["nobody"][5] == 0 {
			t.Errorf("failed logins took %v for a known user and %v for an unknown user; want equal, nonzero delays",
				took["alice"], took["nobody"])
		}
	})
}

// cpuTime returns the CPU time that this process has used. Unlike wall time, it excludes time spent waiting for a CPU.
func cpuTime(t *testing.T) time.Duration {
	t.Helper()
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &now); err != nil {
		t.Fatal(err)
	}
	return time.Duration(now.Nano())
}

// Timing must not reveal whether a user exists. The test uses a bcrypt cost at which hashing dominates the CPU time.
func TestLoginTimingDoesNotRevealWhetherUserExists(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("a"), 7)
	if err != nil {
		t.Fatal(err)
	}
	a := newFarm(t, access.DefaultPermissions, "alice:"+string(hash)+"\n").authority()

	fastest := func(user string) time.Duration {
		best := time.Hour
		for i := range 4 {
			begin := cpuTime(t)
			if g, err := a.Grant(t.Context(), "n1", basic(user, fmt.Sprint("wrong", i))); err != nil || !g.Wrong {
				t.Fatalf("Grant() with a wrong password = %+v, %v; want the password reported as wrong", g, err)
			}
			best = min(best, cpuTime(t)-begin)
		}
		return best
	}

	if known, unknown := fastest("alice"), fastest("nobody"); unknown < known/10 || known < unknown/10 {
		t.Errorf("password check took %v for a known user and %v for an unknown user; want them within a factor of 10",
			known, unknown)
	}
}

func TestLoginRateLimitIsPerMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"), htpasswd(t, "bob", "b")).authority()
		grant := func(node, user, password string) access.Grant {
			g, err := a.Grant(t.Context(), node, basic(user, password))
			if err != nil {
				t.Fatal(err)
			}
			return g
		}

		grant("thief", "bob", "b")
		checked := 0
		for i := range 1000 {
			if g := grant("thief", "alice", fmt.Sprint(i)); g.RetryAfter == 0 {
				checked++
			}
		}
		if checked > 60 {
			t.Errorf("Grant() checked %d of 1000 passwords in one burst; want at most 60", checked)
		}

		if g := grant("thief", "alice", "a"); g.User != "" {
			t.Error("Grant() accepted a new login from a rate-limited member; want it rejected")
		}
		if g := grant("thief", "bob", "b"); g.User != "bob" {
			t.Errorf("login with cached credentials on a rate-limited member = %+v; want success as user bob", g)
		}
		if g := grant("other", "alice", "a"); g.User != "alice" {
			t.Errorf("login on a member that is not rate-limited = %+v; want success as user alice", g)
		}

		time.Sleep(time.Second)
		if g := grant("thief", "alice", "x"); !g.Wrong {
			t.Errorf("login with a wrong password after 1s = %+v; want a wrong-password result, not rate limiting", g)
		}
	})
}

// A compromised member must not be able to avoid the rate limit by testing guesses against cached credentials.
func TestLoginRateLimitNotBypassedByCache(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "999")).authority()
		if g, err := a.Grant(t.Context(), "honest", basic("alice", "999")); g.User != "alice" {
			t.Fatalf("Grant() = %+v, %v; want user alice", g, err)
		}

		for i := range 1000 {
			if g, _ := a.Grant(t.Context(), "thief", basic("alice", fmt.Sprint(i))); g.User != "" {
				t.Errorf("password guess %d succeeded; want rate limiting after 60 guesses", i+1)
			}
		}
	})
}

func TestLoginFloodDoesNotStarveOtherMembers(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("a"), 9) // slow enough for concurrent password checks to queue up
	if err != nil {
		t.Fatal(err)
	}
	a := newFarm(t, access.DefaultPermissions, "alice:"+string(hash)+"\n").authority()

	ctx, cancel := context.WithCancel(t.Context())
	var guesses sync.WaitGroup
	var checked atomic.Int32
	const numGuesses = 50
	for i := range numGuesses {
		guesses.Go(func() {
			if _, err := a.Grant(ctx, "thief", basic("alice", fmt.Sprint(i))); err == nil {
				checked.Add(1)
			}
		})
	}
	for checked.Load() == 0 { // wait for the first password check, so that the others have time to queue up
		runtime.Gosched()
	}

	if g, err := a.Grant(t.Context(), "other", basic("alice", "a")); err != nil || g.User != "alice" {
		t.Errorf("valid login during another member's login flood = %+v, %v; want success as user alice", g, err)
	}
	if n := checked.Load(); n > numGuesses/2 {
		t.Errorf("valid login waited for %d of the attacker's %d password guesses; want at most half", n, numGuesses)
	}

	cancel()
	guesses.Wait()
}

func TestLoginDelayAppliesToParallelGuesses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).voter()
		for i := range 6 {
			_ = p.Login(t.Context(), caller("alice", fmt.Sprint("wrong", i)))
		}

		begin := time.Now()
		var wg sync.WaitGroup
		var mu sync.Mutex
		checked, rejected := 0, 0
		for i := range 100 {
			wg.Go(func() {
				err := p.Login(t.Context(), caller("alice", fmt.Sprint("more", i)))
				mu.Lock()
				defer mu.Unlock()
				if _, limited := errors.AsType[*auth.TooManyLoginsError](err); limited {
					rejected++
				} else {
					checked++
				}
			})
		}
		wg.Wait()

		if took := time.Since(begin); checked > 2 || checked+rejected != 100 || took > 10*time.Second {
			t.Errorf("100 concurrent logins: %d checked and %d rate-limited in %v; want at most 2 checked within 10s",
				checked, rejected, took)
		}
	})
}

// A remoteVoter simulates a remote catalog server that checks credentials. Tests can make it unreachable.
type remoteVoter struct {
	*access.Authority
	mu    sync.Mutex
	calls int
	down  error
}

func (v *remoteVoter) fetchGrant(ctx context.Context, creds auth.Credential) (access.Grant, bool, error) {
	v.mu.Lock()
	v.calls++
	down := v.down
	v.mu.Unlock()
	if down != nil {
		return access.Grant{}, false, down
	}

	time.Sleep(time.Millisecond)
	g, err := v.Grant(ctx, "n2", creds)
	return g, false, err
}

func (v *remoteVoter) failWith(down error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.down = down
}

// remote returns a Policy that asks another node to check credentials, and the fake that simulates that node.
func (f *farm) remote() (*access.Policy, *remoteVoter) {
	v := &remoteVoter{Authority: f.authority()}
	return access.NewPolicy("farm.internal", v.fetchGrant, slog.New(slog.DiscardHandler)), v
}

func TestGrantCacheCoalescesRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, voter := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).remote()

		var wg sync.WaitGroup
		for range 200 {
			wg.Go(func() {
				if err := p.Allow(t.Context(), request(caller("alice", "a"), "app", auth.Write)); err != nil {
					t.Errorf("Allow = %v; want nil", err)
				}
			})
		}
		wg.Wait()

		if voter.calls != 1 {
			t.Errorf("voter received %d requests; want 1", voter.calls)
		}
	})
}

// Concurrent logins with the same credentials share one check. If the first login is cancelled, another takes over.
func TestLoginSucceedsIfConcurrentLoginIsCancelled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a")).voter()
		for i := range 4 {
			_ = p.Login(t.Context(), caller("alice", fmt.Sprint("wrong", i)))
		}

		ctx, cancel := context.WithCancel(t.Context())
		first, second := make(chan error, 1), make(chan error, 1)
		go func() { first <- p.Login(ctx, caller("alice", "a")) }()
		synctest.Wait()
		go func() { second <- p.Login(t.Context(), caller("alice", "a")) }()
		synctest.Wait()

		cancel()
		if err := <-first; !errors.Is(err, context.Canceled) {
			t.Errorf("cancelled Login() = %v; want context.Canceled", err)
		}
		if err := <-second; err != nil {
			t.Errorf("second Login() = %v; want nil", err)
		}
	})
}

// A node caches a user's permissions for two minutes. If no catalog server is reachable, the cached permissions still
// allow reads for up to a day.
func TestGrantCacheExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, access.DefaultPermissions, htpasswd(t, "alice", "a"))
		p, voter := f.remote()
		read := func() error { return p.Allow(t.Context(), request(caller("alice", "a"), "app", auth.Read)) }
		write := func() error { return p.Allow(t.Context(), request(caller("alice", "a"), "app", auth.Write)) }
		if err := write(); err != nil {
			t.Fatal(err)
		}

		down := errors.New("no voter answers")
		voter.failWith(down)
		for _, wait := range []time.Duration{0, 2 * time.Minute, time.Hour, 22 * time.Hour} {
			time.Sleep(wait)
			if err := read(); err != nil {
				t.Errorf("read was denied after the catalog was unreachable for another %v: %v", wait, err)
			}
		}
		if err := p.Allow(t.Context(), request(auth.Caller{}, "app", auth.Read)); !errors.Is(err, down) {
			t.Errorf("read by an uncached caller while the catalog is unreachable returned %v; want %v", err, down)
		}

		time.Sleep(time.Hour)
		if err := read(); !errors.Is(err, down) {
			t.Errorf("read after the catalog was unreachable for a day returned %v; want %v", err, down)
		}

		voter.failWith(nil)
		if err := write(); err != nil {
			t.Error(err)
		}

		f.set(access.UserKeys+"alice", "")
		if err := write(); err != nil {
			t.Errorf("write immediately after removing the user = %v; want nil because the grant is cached", err)
		}

		time.Sleep(2 * time.Minute)
		if err := write(); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("write 2m after removing the user = %v; want ErrUnauthorized", err)
		}
	})
}

func TestGrantJSONRoundTrip(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // virtual time skips the delay after failed logins
		service := newTokenService(t)
		const rules = `rules: [{match: farm.internal/team/*, who: [alice, bob], allow: [read, write]}, ` +
			`{match: "*", who: "*", allow: read}]`
		f := newFarm(t, rules+"\n"+tokenDocument(service.keys()), htpasswd(t, "alice", "a"))
		a := f.authority()

		for _, creds := range []auth.Credential{
			"", basic("alice", "a"), basic("alice", "b"), service.token(grant("x/y", []string{"push"})),
		} {
			g, err := a.Grant(t.Context(), "n1", creds)
			if err != nil {
				t.Fatal(err)
			}

			raw, err := json.Marshal(g)
			if err != nil {
				t.Fatal(err)
			}
			if strings.Contains(string(raw), "bob") {
				t.Errorf("encoded grant reveals another user's name: %s", raw)
			}

			remote := access.NewPolicy("farm.internal",
				func(context.Context, auth.Credential) (got access.Grant, isLocal bool, err error) {
					return got, true, json.Unmarshal(raw, &got)
				}, slog.New(slog.DiscardHandler))
			local := f.voter()

			for _, path := range []string{"team/app", "x/y", "other"} {
				for _, action := range []auth.Action{auth.Read, auth.Write, auth.Delete, auth.List} {
					r := request(auth.Caller{Authorization: creds}, path, action)
					got, want := remote.Allow(t.Context(), r), local.Allow(t.Context(), r)
					if fmt.Sprint(got) != fmt.Sprint(want) {
						t.Errorf("Allow(%v, %s) after a JSON round trip = %v; want %v", action, path, got, want)
					}
				}
			}
		}
	})
}

// FuzzGrant checks that a Grant yields the same access decisions after a JSON round trip, because nodes exchange Grants
// as JSON.
func FuzzGrant(f *testing.F) {
	f.Add(`{"open":true}`)
	f.Add(`{"wrong":true,"realm":"https://a","service":"b"}`)
	f.Add(`{"user":"alice","rules":[{"match":"team/*","who":["anonymous"],"allow":3}]}`)
	f.Add(`{"token":{"catalog":true,"until":"2026-01-01T00:00:00Z"},"retry_after":5}`)

	f.Fuzz(func(t *testing.T, text string) {
		var first, second access.Grant
		if json.Unmarshal([]byte(text), &first) != nil {
			return
		}

		raw, err := json.Marshal(first)
		if err != nil {
			t.Fatalf("Marshal(%+v) failed: %v", first, err)
		}
		if err := json.Unmarshal(raw, &second); err != nil {
			lacksPattern := func(r access.Rule) bool { return r.Match == auth.Pattern{} }
			if slices.ContainsFunc(first.Rules, lacksPattern) || slices.Contains(first.Deploy, auth.Pattern{}) {
				return // an empty pattern cannot be decoded again, but it matches nothing anyway
			}
			t.Fatalf("Unmarshal(%s) = %v; want nil", raw, err)
		}

		decisions := func(g access.Grant) (all []string) {
			p := access.NewPolicy("farm.internal", func(
				context.Context, auth.Credential,
			) (access.Grant, bool, error) {
				return g, true, nil
			}, slog.New(slog.DiscardHandler))

			for _, path := range []string{"team/app", "other"} {
				for _, action := range []auth.Action{auth.Read, auth.Write, auth.Delete, auth.List} {
					all = append(all, fmt.Sprint(p.Allow(t.Context(), request(auth.Caller{}, path, action)),
						p.Everywhere(t.Context(), auth.Caller{}, action)))
				}
			}
			return all
		}

		if a, b := decisions(first), decisions(second); !slices.Equal(a, b) {
			t.Errorf("grant %s yields decisions %q before a JSON round trip and %q after; want no change", text, a, b)
		}
	})
}

func TestAccessConfigSyntaxIsValidated(t *testing.T) {
	for text, want := range map[string]string{
		"rules: [{match: a, who: [b]}]":             "rule 1: a rule requires the keys `match`, `who` and `allow`",
		"rules: [{match: a*, who: b, allow: read}]": "rule 1: invalid pattern",
		"rules: [{match: a, who: '', allow: read}]": "rule 1: the `who` list contains an empty user name",
		"rules: [{match: a, who: b, allow: [read, all]}]": `rule 1: unknown permission "all": ` +
			"expected read, write, delete or deploy",
		"rules: [{match: a, who: b, allow: read, x: y}]":   "field x not found",
		"rules: [{match: a, match: b, who: b, allow: []}]": `key "match" already defined`,
		"rules: {match: a}": "cannot construct !!map",
		"rules: [a]":        "cannot construct !!str",
		"rules: [{match: a, who: {b: c}, allow: read}]": "cannot construct !!map",
		"rule: []":                  "field rule not found",
		"rules: []\n---\nrules: []": "expected single document",
		"token: {realm: 'https://a', service: s, issuer: i}":         "token: keys: no key",
		"token: {realm: 'x', service: s, issuer: i, keys: k}":        "token: realm: expected a URL",
		"token: {realm: 'https://a', service: 's\"', issuer: i}":     "must not contain quotes",
		"token: {realm: 'https://a', service: s, issuer: i, key: k}": "field key not found",
		"token: {realm: 'https://u:p@a', service: s, issuer: i}":     "token: realm: expected a URL",
		"[":   "did not find expected node content",
		"a b": "cannot construct !!str",
	} {
		err := access.CheckPermissions("farm.internal", []byte(text))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("CheckPermissions(%s) = %v; want an error with %q", text, err, want)
		}
	}

	for _, text := range []string{
		access.DefaultPermissions, "", "{}", "rules:",
		`{"rules":[{"match":"farm.internal/a/*","who":"b","allow":["read"]}]}`,
	} {
		if err := access.CheckPermissions("farm.internal", []byte(text)); err != nil {
			t.Errorf("CheckPermissions(%s) = %v; want nil", text, err)
		}
	}
}

func FuzzRights(f *testing.F) {
	f.Add(access.DefaultPermissions)
	f.Add("rules: [{match: farm.internal/a, who: [b, '*'], allow: [read, write, delete]}]\n" +
		"token: {realm: 'https://a', service: s, issuer: i, keys: k}")

	f.Fuzz(func(t *testing.T, text string) {
		if access.CheckPermissions("farm.internal", []byte(text)) != nil {
			return
		}
		farm := newFarm(t, text)
		if _, err := farm.authority().Grant(t.Context(), "n1", ""); err != nil {
			t.Errorf("Grant() failed with rules that CheckPermissions accepted: %v", err)
		}
	})
}

func BenchmarkRememberedLogin(b *testing.B) {
	f := newFarm(b, access.DefaultPermissions, htpasswd(b, "alice", "a"))
	remote, _ := f.remote()

	for name, p := range map[string]*access.Policy{"voter": f.voter(), "other": remote} {
		b.Run(name, func(b *testing.B) {
			r := request(caller("alice", "a"), "app", auth.Write)
			b.ReportAllocs()
			for b.Loop() {
				if err := p.Allow(b.Context(), r); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

// The jobs on one CI host share an address. Their passwords are checked a few at a time, and the others wait.
func TestLoginQueuesAccountsOfOneAddress(t *testing.T) {
	const accounts, queued = 70, 64
	var users []string
	for i := range accounts {
		users = append(users, htpasswd(t, fmt.Sprint("job", i), "a"))
	}

	synctest.Test(t, func(t *testing.T) {
		authority := newFarm(t, access.DefaultPermissions, users...).authority()
		var started, limited atomic.Int32
		proceed := make(chan struct{})
		fetch := func(ctx context.Context, creds auth.Credential) (access.Grant, bool, error) {
			node := fmt.Sprint("n", started.Add(1)) // stay below each member's rate limit
			<-proceed
			g, err := authority.Grant(ctx, node, creds)
			return g, false, err
		}
		p := access.NewPolicy("farm.internal", fetch, slog.New(slog.DiscardHandler))

		var logins sync.WaitGroup
		for i := range accounts {
			logins.Go(func() {
				err := p.Login(t.Context(), caller(fmt.Sprint("job", i), "a"))
				if _, isLimited := errors.AsType[*auth.TooManyLoginsError](err); isLimited {
					limited.Add(1)
				} else if err != nil {
					t.Errorf("Login(job%d) = %v; want nil", i, err)
				}
			})
		}

		synctest.Wait()
		if got := started.Load(); got != 8 {
			t.Errorf("%d concurrent password checks for one address; want 8", got)
		}

		close(proceed)
		logins.Wait()
		if got := limited.Load(); got != accounts-queued {
			t.Errorf("%d of %d logins were rate-limited; want %d", got, accounts, accounts-queued)
		}
	})
}

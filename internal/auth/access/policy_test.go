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

// A farm has users and rights in memory, as the catalog has them.
type farm struct {
	began time.Time

	mu       sync.Mutex
	settings map[string]string
	lags     bool         // the replica has no settings: stale reads find none
	written  int          // number of calls of SetSetting
	listed   atomic.Int64 // number of calls of Settings
	refusal  error        // the result of SetSetting, if it is not nil
}

// newFarm returns a farm with the given document of rights, "" for none, and users as lines of a htpasswd file.
func newFarm(t testing.TB, rights string, users ...string) *farm {
	t.Helper()
	f := &farm{began: time.Now(), settings: map[string]string{}}
	f.set(access.RightsKey, rights)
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
	if stale && f.lags {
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
	if err := errors.Join(f.refusal, ctx.Err()); err != nil {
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

// writes returns how many settings were written since the start.
func (f *farm) writes() int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.written
}

// refuseWrites makes all further writes of settings fail with err, unless that is nil.
func (f *farm) refuseWrites(err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.refusal = err
}

// age returns how long the farm has existed.
func (f *farm) age() time.Duration { return time.Since(f.began) }

func (f *farm) authority() *access.Authority {
	return access.NewAuthority("farm.internal", f, func() bool { return true }, slog.New(slog.DiscardHandler))
}

// voter returns the Policy of a node that is a voter itself.
func (f *farm) voter() *access.Policy {
	authority := f.authority()
	return access.NewPolicy("farm.internal",
		func(ctx context.Context, login auth.Credential) (access.Grant, bool, error) {
			g, err := authority.Grant(ctx, "n1", login)
			return g, true, err
		}, slog.New(slog.DiscardHandler))
}

// document returns a document of rights with these rules.
func document(rules ...access.Rule) string {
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

// request returns the request of a caller for a hosted repository.
func request(c auth.Caller, path string, action auth.Action) auth.Request {
	return auth.Request{Caller: c, Repository: oci.Repository{Upstream: "farm.internal", Path: path}, Action: action}
}

const all = auth.Read | auth.Write | auth.Delete

func TestWithoutUsersLoopbackMayDoAllAndOthersMayRead(t *testing.T) {
	p := newFarm(t, "").voter()
	for _, authorization := range []auth.Credential{"", basic("a", "b"), "Bearer x"} { // of whatever registry
		local, remote := auth.Caller{Authorization: authorization, Local: true}, auth.Caller{
			Authorization: authorization,
		}
		for _, action := range []auth.Action{auth.Read, auth.List, auth.Write, auth.Delete} {
			if err := p.Allow(t.Context(), request(local, "team/app", action)); err != nil {
				t.Errorf("%v over loopback: %v", action, err)
			}
			err := p.Allow(t.Context(), request(remote, "team/app", action))
			reading := action == auth.Read || action == auth.List
			if (err == nil) != reading || p.Everywhere(t.Context(), remote, action) != reading {
				t.Errorf("%v from elsewhere: %v", action, err)
			}
			if !reading && (!errors.Is(err, oci.ErrDenied) || !strings.Contains(err.Error(), "p2pctl user add")) {
				t.Errorf("%v from elsewhere: %v; want denied, and what to set", action, err)
			}
		}
		if err := p.Login(t.Context(), remote); err != nil {
			t.Errorf("Login where there is nobody to log in as: %v", err)
		}
	}
}

func TestWithUsersEverybodyReadsAndUsersWriteOnEveryAddress(t *testing.T) {
	p := newFarm(t, access.DefaultRights, line(t, "alice", "a")).voter()
	for _, local := range []bool{true, false} {
		nobody, alice := auth.Caller{Local: local}, auth.Caller{Local: local, Authorization: basic("alice", "a")}
		for action, open := range map[auth.Action]bool{
			auth.Read:   true,
			auth.List:   true,
			auth.Write:  false,
			auth.Delete: false,
		} {
			if err := p.Allow(t.Context(), request(nobody, "team/app", action)); (err == nil) != open ||
				!open && !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("%v by nobody, local %v: %v", action, local, err)
			}
			if err := p.Allow(t.Context(), request(alice, "team/app", action)); err != nil ||
				!p.Everywhere(t.Context(), alice, action) {
				t.Errorf("%v by a user, local %v: %v", action, local, err)
			}
		}
	}
}

func TestWrongCredentialsAreRefusedWhereNoneAreNeeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // failed logins wait
		p := newFarm(t, access.DefaultRights, line(t, "alice", "a")).voter()
		for _, authorization := range []auth.Credential{basic("alice", "b"), "Bearer x"} {
			// Under other names, a token may be an upstream's.
			c := auth.Caller{Authorization: authorization, UsesFarmName: authorization == "Bearer x"}
			if err := p.Allow(t.Context(), request(c, "team/app", auth.Read)); !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("Allow by wrong credentials: %v; want unauthorized", err)
			}
			if p.Everywhere(t.Context(), c, auth.Read) {
				t.Error("Everywhere by wrong credentials")
			}
			if err := p.Login(t.Context(), c); !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("Login by wrong credentials: %v; want unauthorized", err)
			}
		}
	})
}

func TestAPasswordIsAskedForByTheFarmsOwnNameAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // failed logins wait
		p := newFarm(t, access.DefaultRights, line(t, "alice", "a")).voter()
		for _, authorization := range []auth.Credential{"", basic("alice", "b"), "Bearer x"} {
			for own, want := range map[bool]string{true: `Basic realm="farm.internal"`, false: ""} {
				c := auth.Caller{Authorization: authorization, UsesFarmName: own}
				for what, err := range map[string]error{
					"Allow": p.Allow(t.Context(), request(c, "team/app", auth.Write)),
					"Login": p.Login(t.Context(), c),
				} {
					unauthorized, ok := errors.AsType[*auth.UnauthorizedError](err)
					if !ok || unauthorized.Challenge != want {
						t.Errorf("%s, own name %v: %#v; want challenge %q", what, own, err, want)
					}
					if !own && ok && !strings.Contains(unauthorized.Message, "farm.internal") {
						t.Errorf("%s by another name: %q; want it said which one to use", what, unauthorized.Message)
					}
				}
			}
		}
	})
}

func TestRulesSayWhoMayDoWhatWhere(t *testing.T) {
	p := newFarm(t, `
rules:
- {match: farm.internal/team/*, who: alice, allow: [read, write, delete]}
- {match: farm.internal/team/*, who: "*", allow: read}
- {match: farm.internal/public/app, who: anonymous, allow: read}
- {match: farm.internal/public/app, who: [bob], allow: write}
- {match: farm.internal/closed/*, who: [], allow: []}
`, line(t, "alice", "a"), line(t, "bob", "b"), line(t, "anna", "c")).voter()
	nobody := auth.Caller{Local: true}
	alice := from("alice", "a")
	bob := from("bob", "b")
	for _, c := range []struct {
		who  auth.Caller
		path string
		may  auth.Action
	}{
		{nobody, "team/app", 0},
		{alice, "team/app", all},
		{bob, "team/app", auth.Read},
		{nobody, "public/app", auth.Read},
		{bob, "public/app", auth.Read | auth.Write},
		{alice, "public/app", auth.Read},
		{nobody, "closed/a", 0},
		{alice, "closed/a", 0},
		{nobody, "other", auth.Read},
		{bob, "other", all},
		{bob, "team", all}, // is not below team
	} {
		for _, action := range []auth.Action{auth.Read, auth.Write, auth.Delete} {
			err := p.Allow(t.Context(), request(c.who, c.path, action))
			if (err == nil) != (c.may&action != 0) {
				t.Errorf("%v of %s: %v; want those: %v", action, c.path, err, c.may)
			}
			want := oci.ErrDenied
			if c.who.Authorization == "" {
				want = oci.ErrUnauthorized
			}
			if err != nil && !errors.Is(err, want) {
				t.Errorf("%v of %s: %v; want %v", action, c.path, err, want)
			}
		}
		if listed := p.Allow(t.Context(),
			request(c.who, c.path, auth.List)) == nil; listed != (c.may&auth.Read != 0) {
			t.Errorf("List of %s: %v; want it as Read", c.path, listed)
		}
	}
	for who, c := range map[string]auth.Caller{"nobody": nobody, "alice": alice} {
		if p.Everywhere(t.Context(), c, auth.Read) {
			t.Errorf("%s may read everywhere, closed/* too", who)
		}
	}
}

func TestEverywhereIsNeverMoreThanAllowSays(t *testing.T) {
	f := newFarm(t, access.DefaultRights, line(t, "alice", "a"))
	p := f.voter()
	patterns := []string{"*", "team/*", "team/app"}
	whos := [][]string{nil, {"alice"}, {access.WhoAll}, {access.WhoAnonymous}, {"bob"}}
	allowed := []auth.Action{0, auth.Read, auth.Write, all}
	var rules []access.Rule
	for _, text := range patterns {
		for _, who := range whos {
			for _, allow := range allowed {
				rules = append(rules, access.Rule{Match: pattern(t, text), Who: who, Allow: allow})
			}
		}
	}
	yes := 0
	for _, a := range rules {
		for _, b := range rules {
			f.set(access.RightsKey, document(a, b))
			for _, c := range []auth.Caller{{}, from("alice", "a")} {
				for _, action := range []auth.Action{auth.Read, auth.Write, auth.List} {
					if !p.Everywhere(t.Context(), c, action) {
						continue
					}
					yes++
					for _, path := range []string{"other", "team", "team/app", "team/app/x"} {
						if err := p.Allow(t.Context(), request(c, path, action)); err != nil {
							t.Fatalf("rules %+v and %+v: %v everywhere, but of %s: %v", a, b, action, path, err)
						}
					}
				}
			}
		}
	}
	if yes == 0 {
		t.Error("Everywhere is never true")
	}
}

func TestATokenOfTheCatalogListsAllAndReadsNothing(t *testing.T) {
	s := newTokenService(t)
	p := withTokens(t, s.keys())
	c := bearer(s.token(grant("", nil,
		claims{"access": []any{map[string]any{"type": "registry", "name": "catalog", "actions": []string{"*"}}}})))
	if !p.Everywhere(t.Context(), c, auth.List) ||
		p.Everywhere(t.Context(), c, auth.Read) || p.Allow(t.Context(), request(c, "a", auth.Read)) == nil {
		t.Error("a token of the catalog does not list everything, or reads something")
	}
}

func TestUsersAndTokensHoldBesideEachOther(t *testing.T) {
	s := newTokenService(t)
	p := newFarm(t, tokenDocument(s.keys()), line(t, "alice", "a")).voter()
	for _, c := range []auth.Caller{from("alice", "a"), bearer(s.token(grant("team/app", []string{"push"})))} {
		if err := p.Allow(t.Context(), request(c, "team/app", auth.Write|auth.Read)); err != nil {
			t.Errorf("Allow = %v; want it allowed by a password as by a token", err)
		}
	}
	err := p.Allow(t.Context(), request(auth.Caller{UsesFarmName: true}, "team/app", auth.Write))
	wantChallenge(t, err, "Bearer ")
	if err == nil {
		t.Error("nobody may write")
	}
}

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

var somewhere = netip.MustParseAddr("10.0.0.7")

func basic(user, password string) auth.Credential {
	return auth.Credential("Basic " + base64.StdEncoding.EncodeToString([]byte(user+":"+password)))
}

func from(user, password string) auth.Caller {
	return auth.Caller{Authorization: basic(user, password), Address: somewhere}
}

// line returns a line of a htpasswd file, with the lowest cost of bcrypt.
func line(t testing.TB, user, password string) string {
	t.Helper()
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	if err != nil {
		t.Fatal(err)
	}
	return user + ":" + string(hash) + "\n"
}

func TestUsersLogInByTheirPasswords(t *testing.T) {
	php := strings.Replace(line(t, "carol", "c"), "$2a$", "$2y$", 1)
	synctest.Test(t, func(t *testing.T) { // failed logins wait
		p := newFarm(t, access.DefaultRights, "# users\n\n", line(t, "alice", "a:b"), line(t, "bob", "b"), php).voter()
		for _, c := range []auth.Caller{from("alice", "a:b"), from("bob", "b"), from("carol", "c")} {
			for range 2 { // checked, then remembered
				if err := p.Login(t.Context(), c); err != nil {
					t.Errorf("Login with the right password: %v", err)
				}
			}
		}
		for _, c := range []auth.Caller{
			from("alice", "a"), from("bob", ""), from("dave", "b"), from("", ""), from("anonymous", ""),
			{Authorization: "Bearer x"},
			{},
		} {
			if err := p.Login(t.Context(), c); !errors.Is(err, oci.ErrUnauthorized) {
				t.Errorf("Login with a wrong password = %v; want unauthorized", err)
			}
		}
	})
}

func TestInvalidUsersAreReportedByLine(t *testing.T) {
	_, err := access.ParseHtpasswd([]byte(line(t, "alice", "a") +
		"bob:$apr1$x$y\ncarol:{SHA}secret\ndave\n:" +
		line(t, "", "x")[1:] + line(t, "alice", "b") + "erin:$2y$20$" + strings.Repeat("a", 53) + "\n" +
		line(t, "anonymous", "a") + "frank:$2b$05$short\n"))
	if err == nil {
		t.Fatal("a file with bad lines is taken")
	}
	for _, want := range []string{
		`line 2: user "bob": the password is not hashed with bcrypt`, `line 3: user "carol": the password is not`,
		`line 4: user "dave"`, "line 5: invalid entry: expected one user:hash",
		`line 6: user "alice" appears twice`, `line 7: user "erin": bcrypt cost 20`, `line 8: user "anonymous"`,
		`line 9: user "frank"`,
	} {
		if !strings.Contains(err.Error(), want) {
			t.Errorf("the error lacks %q: %v", want, err)
		}
	}
	if strings.Contains(err.Error(), "secret") || strings.Contains(err.Error(), "apr1") {
		t.Errorf("the error tells hashes: %v", err)
	}
}

func TestChangesOfUsersTakeEffectAtOnceOnAVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // failed logins wait
		f := newFarm(t, access.DefaultRights, line(t, "alice", "old"))
		p := f.voter()
		login := func(password string) error { return p.Login(t.Context(), from("alice", password)) }
		if err := login("old"); err != nil {
			t.Fatal(err)
		}
		_, hash, _ := strings.Cut(strings.TrimSpace(line(t, "alice", "new")), ":")
		f.set(access.UserKeys+"alice", hash)
		if err := login("old"); err == nil {
			t.Error("the old password is remembered after a change")
		}
		if err := login("new"); err != nil {
			t.Errorf("the new password: %v", err)
		}
		f.set(access.UserKeys+"alice", "")
		if err := login("new"); err == nil {
			t.Error("a user that was removed can log in")
		}
	})
}

// A voter that has just started has an old state until it hears from the leader.
func TestAVoterWithoutTheLatestStateDoesNotEndAccessControl(t *testing.T) {
	f := newFarm(t, access.DefaultRights, line(t, "alice", "a"))
	f.lags = true
	p := f.voter()
	for range 2 {
		if err := p.Allow(t.Context(), request(auth.Caller{Local: true}, "app", auth.Write)); !errors.Is(err,
			oci.ErrUnauthorized) {
			t.Errorf("a push without a login = %v; want unauthorized", err)
		}
	}
	f.set(access.RightsKey, "")
	if err := p.Allow(t.Context(), request(auth.Caller{Local: true}, "app", auth.Write)); err != nil {
		t.Errorf("a push without a login after access control has ended = %v; want nil", err)
	}
}

func TestFailedLoginsDelayTheNextOnesOfTheSameUserAndAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultRights, line(t, "alice", "a"), line(t, "bob", "b")).voter()
		took := func(c auth.Caller) time.Duration {
			begin := time.Now()
			_ = p.Login(t.Context(), c)
			return time.Since(begin)
		}
		for i, want := range []string{"0s", "250ms", "500ms", "1s", "2s", "4s", "4s", "4s"} {
			if got := took(from("alice", fmt.Sprint(i))); got.String() != want {
				t.Errorf("failed login %d took %v; want %s", i+1, got, want)
			}
		}
		elsewhere := from("alice", "wrong there, too")
		elsewhere.Address = netip.MustParseAddr("10.0.0.8")
		if got := took(elsewhere); got != 0 {
			t.Errorf("the same user from elsewhere took %v; want 0", got)
		}
		if got := took(from("bob", "b")); got != 0 {
			t.Errorf("another user took %v; want 0", got)
		}
		if got := took(from("alice", "a")); got != 4*time.Second {
			t.Errorf("the right password after failed ones took %v; want 4s", got)
		}
		_, _ = took(from("alice", "x")), took(from("alice", "y"))
		if got := took(from("alice", "a")); got != 0 {
			t.Errorf("a remembered login took %v; want 0", got)
		}
		time.Sleep(15 * time.Minute)
		if got := took(from("alice", "z")); got != 0 {
			t.Errorf("15 minutes later a failed login took %v; want 0", got)
		}
	})
}

func TestAnotherHostCannotTryOutPasswordsAgainstRememberedLogins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultRights, line(t, "alice", "99")).voter()
		if err := p.Login(t.Context(), auth.Caller{Authorization: basic("alice", "99"), Local: true}); err != nil {
			t.Fatal(err)
		}
		begin := time.Now()
		for i := range 100 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond) // the attacker waits for no delay
			if p.Login(ctx, from("alice", fmt.Sprint(i))) == nil {
				t.Errorf("guess %d has found the password after %v; want it delayed", i+1, time.Since(begin))
			}
			cancel()
		}
	})
}

func TestUnknownUsersAreDelayedAsKnownOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultRights, line(t, "alice", "a")).voter()
		took := map[string][]time.Duration{}
		for _, user := range []string{"alice", "nobody"} {
			for i := range 6 {
				begin := time.Now()
				err := p.Login(t.Context(), from(user, fmt.Sprint("wrong", i)))
				took[user] = append(took[user], time.Since(begin))
				if !errors.Is(err, oci.ErrUnauthorized) {
					t.Errorf("Login = %v; want unauthorized", err)
				}
			}
		}
		if !slices.Equal(took["alice"], took["nobody"]) || took["nobody"][5] == 0 {
			t.Errorf("failed logins took %v for a user, %v for nobody", took["alice"], took["nobody"])
		}
	})
}

// cpuTime returns the CPU time of this process, which does not grow while a busy machine keeps it waiting.
func cpuTime(t *testing.T) time.Duration {
	t.Helper()
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &now); err != nil {
		t.Fatal(err)
	}
	return time.Duration(now.Nano())
}

// The cost of the hash is far above that of all other work.
func TestAnUnknownUserCostsAsMuchAsAKnownOne(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("a"), 7)
	if err != nil {
		t.Fatal(err)
	}
	a := newFarm(t, access.DefaultRights, "alice:"+string(hash)+"\n").authority()
	fastest := func(user string) time.Duration {
		best := time.Hour
		for i := range 4 {
			begin := cpuTime(t)
			if g, err := a.Grant(t.Context(), "n1", basic(user, fmt.Sprint("wrong", i))); err != nil || !g.Wrong {
				t.Fatalf("Grant = %+v, %v; want a wrong login", g, err)
			}
			best = min(best, cpuTime(t)-begin)
		}
		return best
	}
	if known, unknown := fastest("alice"), fastest("nobody"); unknown < known/10 || known < unknown/10 {
		t.Errorf("a wrong password takes %v, an unknown user %v; want about the same", known, unknown)
	}
}

func TestAMemberCannotTryOutPasswordsQuickly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newFarm(t, access.DefaultRights, line(t, "alice", "a"), line(t, "bob", "b")).authority()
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
			t.Errorf("%d of 1000 passwords were checked at once; want at most 60", checked)
		}
		if g := grant("thief", "alice", "a"); g.User != "" {
			t.Error("the right password is accepted after too many wrong ones")
		}
		if g := grant("thief", "bob", "b"); g.User != "bob" {
			t.Errorf("a remembered login of the same member gives %+v; want it accepted", g)
		}
		if g := grant("other", "alice", "a"); g.User != "alice" {
			t.Errorf("a login through another member gives %+v; want it accepted", g)
		}
		time.Sleep(time.Second)
		if g := grant("thief", "alice", "x"); !g.Wrong {
			t.Errorf("a second later a login gives %+v; want it checked", g)
		}
	})
}

func TestAMemberCannotTryOutPasswordsAgainstRememberedLogins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		a := newFarm(t, access.DefaultRights, line(t, "alice", "999")).authority()
		if g, err := a.Grant(t.Context(), "honest", basic("alice", "999")); g.User != "alice" {
			t.Fatal(g, err)
		}
		for i := range 1000 {
			if g, _ := a.Grant(t.Context(), "thief", basic("alice", fmt.Sprint(i))); g.User != "" {
				t.Errorf("guess %d within one second has found the password; want at most 60 checked", i+1)
			}
		}
	})
}

func TestAMemberThatGuessesDoesNotKeepOthersWaiting(t *testing.T) {
	hash, err := bcrypt.GenerateFromPassword([]byte("a"), 9) // slow enough that all guesses wait in a queue
	if err != nil {
		t.Fatal(err)
	}
	a := newFarm(t, access.DefaultRights, "alice:"+string(hash)+"\n").authority()
	ctx, cancel := context.WithCancel(t.Context())
	var guesses sync.WaitGroup
	var checked atomic.Int32
	const most = 50
	for i := range most {
		guesses.Go(func() {
			if _, err := a.Grant(ctx, "thief", basic("alice", fmt.Sprint(i))); err == nil {
				checked.Add(1)
			}
		})
	}
	for checked.Load() == 0 { // until they wait
		runtime.Gosched()
	}
	if g, err := a.Grant(t.Context(), "other", basic("alice", "a")); err != nil || g.User != "alice" {
		t.Errorf("Grant through another member = %+v, %v; want it accepted", g, err)
	}
	if n := checked.Load(); n > most/2 {
		t.Errorf("the login through another member waited for %d of %d guesses; want a few", n, most)
	}
	cancel()
	guesses.Wait()
}

func TestGuessesAtTheSameTimeAreDelayedToo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultRights, line(t, "alice", "a")).voter()
		for i := range 6 {
			_ = p.Login(t.Context(), from("alice", fmt.Sprint("wrong", i)))
		}
		begin := time.Now()
		var wg sync.WaitGroup
		var mu sync.Mutex
		checked, refused := 0, 0
		for i := range 100 {
			wg.Go(func() {
				err := p.Login(t.Context(), from("alice", fmt.Sprint("more", i)))
				mu.Lock()
				defer mu.Unlock()
				if _, many := errors.AsType[*auth.TooManyLoginsError](err); many {
					refused++
				} else {
					checked++
				}
			})
		}
		wg.Wait()
		if took := time.Since(begin); checked > 2 || checked+refused != 100 || took > 10*time.Second {
			t.Errorf("%d of 100 guesses at once were checked, %d refused, in %v; want at most 2 within 10s",
				checked, refused, took)
		}
	})
}

// A remoteVoter is a voter on another node, which may be unreachable.
type remoteVoter struct {
	*access.Authority
	mu    sync.Mutex
	asked int
	down  error
}

func (v *remoteVoter) ask(ctx context.Context, login auth.Credential) (access.Grant, bool, error) {
	v.mu.Lock()
	v.asked++
	down := v.down
	v.mu.Unlock()
	if down != nil {
		return access.Grant{}, false, down
	}
	time.Sleep(time.Millisecond)
	g, err := v.Grant(ctx, "n2", login)
	return g, false, err
}

func (v *remoteVoter) set(down error) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.down = down
}

// remote returns the Policy of a node that is no voter, and the voter that it asks.
func (f *farm) remote() (*access.Policy, *remoteVoter) {
	v := &remoteVoter{Authority: f.authority()}
	return access.NewPolicy("farm.internal", v.ask, slog.New(slog.DiscardHandler)), v
}

func TestEqualLoginsAtTheSameTimeAreOneQuestion(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, voter := newFarm(t, access.DefaultRights, line(t, "alice", "a")).remote()
		var wg sync.WaitGroup
		for range 200 {
			wg.Go(func() {
				if err := p.Allow(t.Context(), request(from("alice", "a"), "app", auth.Write)); err != nil {
					t.Errorf("Allow = %v; want nil", err)
				}
			})
		}
		wg.Wait()
		if voter.asked != 1 {
			t.Errorf("the voter was asked %d times; want once", voter.asked)
		}
	})
}

func TestALoginWhoseRequestEndsIsTakenOverByAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newFarm(t, access.DefaultRights, line(t, "alice", "a")).voter()
		for i := range 4 {
			_ = p.Login(t.Context(), from("alice", fmt.Sprint("wrong", i)))
		}
		ctx, cancel := context.WithCancel(t.Context())
		first, second := make(chan error, 1), make(chan error, 1)
		go func() { first <- p.Login(ctx, from("alice", "a")) }()
		synctest.Wait()
		go func() { second <- p.Login(t.Context(), from("alice", "a")) }()
		synctest.Wait()
		cancel()
		if err := <-first; !errors.Is(err, context.Canceled) {
			t.Errorf("the cancelled request got %v; want that it was cancelled", err)
		}
		if err := <-second; err != nil {
			t.Errorf("the other request got %v; want the login", err)
		}
	})
}

func TestTheAnswerOfAnotherNodeIsUsedForTwoMinutesAndForADayWithoutAVoter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, access.DefaultRights, line(t, "alice", "a"))
		p, voter := f.remote()
		read := func() error { return p.Allow(t.Context(), request(from("alice", "a"), "app", auth.Read)) }
		write := func() error { return p.Allow(t.Context(), request(from("alice", "a"), "app", auth.Write)) }
		if err := write(); err != nil {
			t.Fatal(err)
		}
		down := errors.New("no voter answers")
		voter.set(down)
		for _, wait := range []time.Duration{0, 2 * time.Minute, time.Hour, 22 * time.Hour} {
			time.Sleep(wait)
			if err := read(); err != nil {
				t.Errorf("after further %v without a voter: %v; want the last answer", wait, err)
			}
		}
		if err := p.Allow(t.Context(), request(auth.Caller{}, "app", auth.Read)); !errors.Is(err, down) {
			t.Errorf("a new login without a voter: %v; want %v", err, down)
		}
		time.Sleep(time.Hour)
		if err := read(); !errors.Is(err, down) {
			t.Errorf("after a day without a voter: %v; want %v", err, down)
		}
		voter.set(nil)
		if err := write(); err != nil {
			t.Error(err)
		}
		f.set(access.UserKeys+"alice", "")
		if err := write(); err != nil {
			t.Errorf("directly after the user was removed: %v; want the last answer", err)
		}
		time.Sleep(2 * time.Minute)
		if err := write(); !errors.Is(err, oci.ErrUnauthorized) {
			t.Errorf("two minutes later: %v; want unauthorized", err)
		}
	})
}

func TestAGrantSurvivesJSON(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // failed logins wait
		service := newTokenService(t)
		const rules = `rules: [{match: farm.internal/team/*, who: [alice, bob], allow: [read, write]}, ` +
			`{match: "*", who: "*", allow: read}]`
		f := newFarm(t, rules+"\n"+tokenDocument(service.keys()), line(t, "alice", "a"))
		a := f.authority()
		for _, login := range []auth.Credential{
			"", basic("alice", "a"), basic("alice", "b"), service.token(grant("x/y", []string{"push"})),
		} {
			g, err := a.Grant(t.Context(), "n1", login)
			if err != nil {
				t.Fatal(err)
			}
			raw, err := json.Marshal(g)
			if err != nil {
				t.Fatal(err)
			}
			if strings.Contains(string(raw), "bob") {
				t.Errorf("the grant names another user: %s", raw)
			}
			remote := access.NewPolicy("farm.internal",
				func(context.Context, auth.Credential) (got access.Grant, isLocal bool, err error) {
					return got, true, json.Unmarshal(raw, &got)
				}, slog.New(slog.DiscardHandler))
			local := f.voter()
			for _, path := range []string{"team/app", "x/y", "other"} {
				for _, action := range []auth.Action{auth.Read, auth.Write, auth.Delete, auth.List} {
					r := request(auth.Caller{Authorization: login}, path, action)
					if got, want := remote.Allow(t.Context(), r), local.Allow(t.Context(),
						r); fmt.Sprint(got) != fmt.Sprint(want) {
						t.Errorf("%v of %s: %v after JSON; want %v", action, path, got, want)
					}
				}
			}
		}
	})
}

// A node decodes the Grants that voters send. What it accepts means the same after it was encoded again.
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
			t.Fatalf("Marshal(%+v) = %v", first, err)
		}
		if json.Unmarshal(raw, &second) != nil {
			return // a rule has no pattern, and so matches nothing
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
			t.Errorf("%s decides %q; encoded again, %q", text, a, b)
		}
	})
}

func TestInvalidRightsAreRefused(t *testing.T) {
	for text, want := range map[string]string{
		"rules: [{match: a, who: [b]}]":             "rule 1: a rule requires the keys `match`, `who` and `allow`",
		"rules: [{match: a*, who: b, allow: read}]": "rule 1: invalid pattern",
		"rules: [{match: a, who: '', allow: read}]": "rule 1: the `who` list contains an empty user name",
		"rules: [{match: a, who: b, allow: [read, all]}]": `rule 1: unknown permission "all": ` +
			"expected read, write, delete or deploy",
		"rules: [{match: a, who: b, allow: read, x: y}]":   "x",
		"rules: [{match: a, match: b, who: b, allow: []}]": "match",
		"rules: {match: a}": "",
		"rules: [a]":        "",
		"rules: [{match: a, who: {b: c}, allow: read}]": "",
		"rule: []":                  "rule",
		"rules: []\n---\nrules: []": "",
		"token: {realm: 'https://a', service: s, issuer: i}":         "token: keys: no key",
		"token: {realm: 'x', service: s, issuer: i, keys: k}":        "token: realm: expected a URL",
		"token: {realm: 'https://a', service: 's\"', issuer: i}":     "must not contain quotes",
		"token: {realm: 'https://a', service: s, issuer: i, key: k}": "key",
		"token: {realm: 'https://u:p@a', service: s, issuer: i}":     "token: realm: expected a URL",
		"[":   "",
		"a b": "",
	} {
		if err := access.CheckRights("farm.internal", []byte(text)); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("CheckRights(%s) = %v; want an error with %q", text, err, want)
		}
	}
	for _, text := range []string{
		access.DefaultRights, "", "{}", "rules:",
		`{"rules":[{"match":"farm.internal/a/*","who":"b","allow":["read"]}]}`,
	} {
		if err := access.CheckRights("farm.internal", []byte(text)); err != nil {
			t.Errorf("CheckRights(%s) = %v; want nil", text, err)
		}
	}
}

func FuzzRights(f *testing.F) {
	f.Add(access.DefaultRights)
	f.Add("rules: [{match: farm.internal/a, who: [b, '*'], allow: [read, write, delete]}]\n" +
		"token: {realm: 'https://a', service: s, issuer: i, keys: k}")
	f.Fuzz(func(t *testing.T, text string) {
		if access.CheckRights("farm.internal", []byte(text)) != nil {
			return
		}
		farm := newFarm(t, text)
		if _, err := farm.authority().Grant(t.Context(), "n1", ""); err != nil {
			t.Errorf("Grant with rights that were accepted: %v", err)
		}
	})
}

func BenchmarkRememberedLogin(b *testing.B) {
	f := newFarm(b, access.DefaultRights, line(b, "alice", "a"))
	remote, _ := f.remote()
	for name, p := range map[string]*access.Policy{"voter": f.voter(), "other": remote} {
		b.Run(name, func(b *testing.B) {
			r := request(from("alice", "a"), "app", auth.Write)
			b.ReportAllocs()
			for b.Loop() {
				if err := p.Allow(b.Context(), r); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

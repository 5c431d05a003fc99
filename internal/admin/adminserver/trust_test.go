package adminserver_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
)

// trustFarm is a testFarm with certificates and tokens. The trust state is that of the first member.
type trustFarm struct {
	*testFarm
	secret token.Secret
	err    error         // returned by Secret and by all changes
	delay  time.Duration // how long a change takes

	mu    sync.Mutex
	calls []string // the changes that were made
}

// secret stands for the text of a token.
const secret = "pullonce-agent.very-secret"

// agentTokenID is the token that the agents of a trustFarm have joined with.
const agentTokenID = "0123456789ab"

func newTrustFarm() *trustFarm {
	f := &trustFarm{testFarm: newFarm(testMember{id: "a"}), secret: token.NewSecret()}
	f.members[0].node.Trust = adminapi.NodeTrust{CA: "ab", Server: true, Revoked: []string{"z"}}
	return f
}

func (f *trustFarm) do(ctx context.Context, what string) error {
	time.Sleep(f.delay)
	if ctx.Err() != nil {
		what += " after its context ended"
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.calls = append(f.calls, what)
	return f.err
}

func (f *trustFarm) FarmCA() (string, error) {
	if f.NodeStatus().Trust.CA == "" {
		return "", adminapi.ErrNoFarm
	}
	return "-----BEGIN CERTIFICATE-----\n" + f.NodeStatus().Trust.CA, f.err
}

func (f *trustFarm) Secret() (token.Secret, error) { return f.secret, f.err }

// withAgents is a trustFarm whose gossip also has some agents.
type withAgents struct{ *trustFarm }

func (withAgents) Members() []member.Member {
	return []member.Member{
		{ID: "a", Name: "alpha", Server: true},
		{ID: "b", Name: "beta", Token: agentTokenID},
		{ID: "c", Name: "gamma", Token: agentTokenID + "-1"}, // has expired
	}
}

func (f *trustFarm) RevokeToken(ctx context.Context, id string) (int, error) {
	return 1, f.do(ctx, "revoke token "+id)
}

func (f *trustFarm) RevokeNode(ctx context.Context, id string) (int, error) {
	return 1, f.do(ctx, "revoke "+id)
}

func TestTokensAreOfTheNodesFarm(t *testing.T) {
	f := newTrustFarm()
	c := socketClient(t, f)
	if server, err := c.CreateToken(t.Context(), true, 0); err != nil || server.Token != f.secret.ServerToken().Text() {
		t.Errorf("CreateToken(server) = %v, %v; want the server token", server, err)
	}
	created, err := c.CreateToken(t.Context(), false, time.Hour)
	agent, _ := token.Parse(created.Token)
	if err != nil ||
		!f.secret.Accepts(created.ID, agent.Proof()) || time.Until(created.Expires).Round(time.Hour) != time.Hour {
		t.Errorf("CreateToken(an hour) = %v until %v, %v; want an agent token for an hour",
			created, created.Expires, err)
	}
	if r, err := socketClient(t, withAgents{f}).RevokeToken(t.Context(), agentTokenID); err != nil ||
		!slices.Equal(r.Nodes, []string{"beta"}) {
		t.Errorf("RevokeToken() = %+v, %v; want that it names beta", r, err)
	}
}

func TestOnlyAgentsAreRevoked(t *testing.T) {
	forgotten := strings.Repeat("a", 26)
	for _, row := range []struct {
		node                   string
		force                  bool
		id, openToken, refusal string
	}{
		{node: "b", id: "b", openToken: agentTokenID},
		{node: "c", id: "c"},
		{node: "z", id: "z"},
		{node: "off", id: "off"},
		{node: "a", refusal: "create new tokens"},
		{node: "a", force: true, id: "a"},
		{node: forgotten, refusal: "unknown node"},
		{node: forgotten, force: true, id: forgotten},
		{node: "mistyped", force: true, refusal: "unknown node"},
	} {
		f := newTrustFarm()
		f.missing.Hosts = []member.Member{{ID: "off", State: member.Gone}}
		r, err := socketClient(t, withAgents{f}).RevokeNode(t.Context(), row.node, row.force)
		if row.refusal != "" {
			if !strings.Contains(fmt.Sprint(err), row.refusal) || len(f.calls) > 0 {
				t.Errorf("RevokeNode(%s, %v) = %v and changed %v; want %q",
					row.node, row.force, err, f.calls, row.refusal)
			}
			continue
		}
		if err != nil || r.UnrevokedTokenID != row.openToken || !slices.Equal(f.calls, []string{"revoke " + row.id}) {
			t.Errorf("RevokeNode(%s, %v) = %+v, %v and changed %v; want %+v", row.node, row.force, r, err, f.calls, row)
		}
	}
}

func TestInvalidTrustRequestsChangeNothing(t *testing.T) {
	f := newTrustFarm()
	h := onSocket(f)
	for _, path := range []string{
		"/v1/trust/tokens?expires=soon", "/v1/trust/tokens?expires=-1s", "/v1/trust/tokens?expires=1h&server=true",
		"/v1/trust/tokens/revoke", "/v1/trust/tokens/revoke?id=" + secret, "/v1/trust/tokens/revoke?id=a%0Ab",
		"/v1/trust/nodes/revoke", "/v1/trust/nodes/revoke?id=" + strings.Repeat("x", 65),
		"/v1/trust/nodes/revoke?id=a%0Ab", "/v1/trust/nodes/revoke?id=%FF",
	} {
		wantError(t, path, get(h, path, post), http.StatusBadRequest, "bad_request")
	}
	for _, path := range []string{
		"/v1/trust/tokens/revoke?id=a", "/v1/trust/nodes/revoke?id=a", "/v1/trust/tokens?server=true",
	} {
		wantError(t, "GET "+path, get(h, path, nil), http.StatusMethodNotAllowed, "method_not_allowed")
		wantError(t, "over HTTP "+path, get(loopback(f), path, post), http.StatusForbidden, "forbidden")
		wantError(t, "cross-origin "+path, get(h, path, func(r *http.Request) {
			post(r)
			r.Header.Set("Origin", "https://evil.example")
		}), http.StatusForbidden, "forbidden")
	}
	if len(f.calls) > 0 {
		t.Errorf("requests that were refused changed %v; want nothing", f.calls)
	}
}

func TestBackendErrorsHaveCodes(t *testing.T) {
	f := newTrustFarm()
	h := onSocket(f)
	for _, row := range []struct {
		err    error
		status int
		code   string
	}{
		{fmt.Errorf("revoke: %w", adminapi.ErrUnknownID), http.StatusNotFound, "not_found"},
		{adminapi.ErrNoQuorum, http.StatusServiceUnavailable, "no_quorum"},
		{errors.New("disk on fire"), http.StatusInternalServerError, "failed"},
	} {
		f.err = row.err
		for _, path := range []string{"/v1/trust/tokens", "/v1/trust/nodes/revoke?id=a"} {
			wantError(t, fmt.Sprint(path, " ", row.err), get(h, path, post), row.status, row.code)
		}
	}
}

func TestTokenSecretAppearsOnlyInItsAnswer(t *testing.T) {
	f := newTrustFarm()
	var log bytes.Buffer
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	h := adminserver.New(cfg, f, nil, slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug})))
	secret := f.secret.ServerToken().Text()
	w := get(h, "/v1/trust/tokens?server=true", post)
	if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), secret) {
		t.Fatalf("create: %d %s; want the token", w.Code, w.Body)
	}
	if got := w.Header().Get("Cache-Control"); got != "no-store" {
		t.Errorf("Cache-Control is %q; want no-store", got)
	}
	get(h, "/v1/trust/tokens/revoke?id="+secret, post)
	f.err = errors.New("no")
	get(h, "/v1/trust/tokens", post)
	f.err = nil
	for _, path := range []string{"/v1/node", "/v1/status"} {
		if w := get(h, path, nil); w.Code != http.StatusOK || strings.Contains(w.Body.String(), secret) {
			t.Errorf("GET %s: %d %s; want no secret", path, w.Code, w.Body)
		}
	}
	token := adminapi.NewToken{Token: secret, ID: "id1"}
	slog.New(slog.NewJSONHandler(&log, nil)).Info("made", "token", token)
	shown := fmt.Sprintf("%v %+v %#v %s %q", token, token, token, token, token)
	if !strings.Contains(log.String(), "operator changed the farm") || strings.Contains(log.String()+shown, secret) {
		t.Errorf("log %s, shown %s; want the change without the secret", log.String(), shown)
	}
}

func TestRevocationsRunAtTheSameTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTrustFarm()
		f.delay = time.Minute
		h := onSocket(f)
		codes := make(chan int, 20)
		for range 18 {
			go func() {
				ctx, cancel := context.WithTimeout(t.Context(), time.Second) // its client disconnects
				defer cancel()
				codes <- get(h, "/v1/trust/nodes/revoke?id=z", func(r *http.Request) {
					post(r)
					*r = *r.WithContext(ctx)
				}).Code
			}()
		}
		for i := range 18 {
			if got := <-codes; (got == http.StatusServiceUnavailable) != (i < 2) {
				t.Errorf("answer %d: %d; want the first two to be 503", i, got)
			}
		}
		if len(f.calls) != 16 || slices.Contains(f.calls, "revoke z after its context ended") {
			t.Errorf("the farm made the changes %v; want 16 revocations that continue without their client", f.calls)
		}
	})
}

// withToken returns the Handler of an HTTP listener with an admin token.
func withToken(f adminserver.Backend) http.Handler {
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	cfg.Token = "the-admin-token-of-a-node"
	return adminserver.New(cfg, f, nil, discard())
}

// bearer returns a change that makes a request a POST from this host with an Authorization header.
func bearer(token string) func(*http.Request) {
	return func(r *http.Request) {
		post(r)
		r.RemoteAddr = "127.0.0.1:40000"
		r.Header.Set("Authorization", token)
	}
}

func TestAdminTokenAllowsChangesOverHTTP(t *testing.T) {
	f := newTrustFarm()
	h := withToken(f)
	const path = "/v1/trust/nodes/revoke?id=z"
	for _, wrong := range []string{
		"", "Bearer", "Bearer ", "Basic the-admin-token-of-a-node", "the-admin-token-of-a-node",
		"Bearer the-admin-token-of-a-nod",
	} {
		w := get(h, path, bearer(wrong))
		wantError(t, fmt.Sprintf("Authorization %q", wrong), w, http.StatusUnauthorized, "unauthorized")
		if got := w.Header().Get("WWW-Authenticate"); got != "Bearer" {
			t.Errorf("Authorization %q: WWW-Authenticate is %q; want Bearer", wrong, got)
		}
	}
	wantError(t, "from another host", get(h, path, func(r *http.Request) {
		bearer("Bearer the-admin-token-of-a-node")(r)
		r.RemoteAddr = "10.0.0.9:4000"
	}), http.StatusForbidden, "forbidden")
	wantError(t, "cross-origin", get(h, path, func(r *http.Request) {
		bearer("Bearer the-admin-token-of-a-node")(r)
		r.Header.Set("Origin", "http://evil.example")
	}), http.StatusForbidden, "forbidden")
	if len(f.calls) > 0 {
		t.Fatalf("refused requests changed %v; want nothing", f.calls)
	}
	if w := get(h, path, bearer("bearer the-admin-token-of-a-node")); w.Code != http.StatusOK || len(f.calls) != 1 {
		t.Errorf("with the token: %d %s; want 200", w.Code, w.Body)
	}
	if w := get(h, "/v1/node", nil); w.Code != http.StatusOK {
		t.Errorf("reading without the token: %d; want 200", w.Code)
	}
}

func TestWrongAdminTokensCauseADelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTrustFarm()
		h := withToken(f)
		start := time.Now()
		for range 3 {
			get(h, "/v1/trust/tokens", bearer("Bearer wrong"))
		}
		if took := time.Since(start); took != 0 {
			t.Errorf("the first three took %v; want no delay", took)
		}
		codes := map[int]int{}
		answers := make(chan *httptest.ResponseRecorder, 100)
		for range 100 {
			go func() { answers <- get(h, "/v1/trust/tokens", bearer("Bearer wrong")) }()
		}
		for range 100 {
			codes[(<-answers).Code]++
		}
		if took := time.Since(start); took != 8*time.Second || codes[401] != 8 || codes[429] != 92 {
			t.Errorf("100 at once: %v after %v; want 8 checked, one each second", codes, took)
		}
		if w := get(h, "/v1/trust/tokens", bearer("Bearer the-admin-token-of-a-node")); w.Code != http.StatusOK ||
			time.Since(start) != 9*time.Second {
			t.Errorf("the right token: %d after %v; want 200 after one more second", w.Code, time.Since(start))
		}
		if get(h, "/v1/trust/tokens", bearer("Bearer wrong")); time.Since(start) != 9*time.Second {
			t.Errorf("a wrong token after a right one: answer after %v; want no delay", time.Since(start))
		}
	})
}

func TestValidateRejectsWeakAdminTokens(t *testing.T) {
	for _, token := range []string{
		"short", "with spaces in the middle", "line\nbreak-in-the-token", "ümlaut-in-the-middle",
	} {
		cfg := adminserver.Default()
		cfg.Token = token
		if err := cfg.Validate(); err == nil || strings.Contains(err.Error(), token) {
			t.Errorf("Validate() with token %q = %v; want an error that does not show it", token, err)
		}
	}
}

// FuzzStatusOfAMember has an agent report any status. The operator still gets the farm's status, with the true trust
// state.
func FuzzStatusOfAMember(f *testing.F) {
	mine := adminapi.NodeTrust{CA: "ab", Revoked: []string{"stolen"}}
	seed, err := json.Marshal(adminapi.NodeStatus{
		Trust: adminapi.NodeTrust{Server: true, Revoked: []string{"a"}},
	})
	if err != nil {
		f.Fatal(err)
	}
	f.Add(seed)
	f.Add([]byte(`{"trust":{"epoch":9},"catalog":{},"hosted":{},"drain":{}}`))
	f.Fuzz(func(t *testing.T, raw []byte) {
		liar := testMember{id: "liar"}
		if json.Unmarshal(raw, &liar.node) != nil {
			return
		}
		s, err := adminserver.QueryFarm(t.Context(),
			newFarm(testMember{id: "a", node: adminapi.NodeStatus{Trust: mine}}, liar), time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := json.Marshal(s); err != nil || !slices.Equal(s.Trust.Revoked, mine.Revoked) {
			t.Errorf("trust state of the farm: %+v, %v; want %+v", s.Trust, err, mine)
		}
	})
}

// TestBackupNeedsOperatorRights: a backup contains all hosted names and the users.
func TestBackupNeedsOperatorRights(t *testing.T) {
	f := &catalogFarm{testFarm: newFarm(testMember{id: "a"}), backup: []byte("secret")}
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	without := adminserver.New(cfg, f, nil, slog.New(slog.DiscardHandler))
	cfg.Token = "a-token-that-nobody-guesses"
	with := adminserver.New(cfg, f, nil, slog.New(slog.DiscardHandler))
	head := func(r *http.Request) { r.Method = http.MethodHead }
	says := func(token, from string) func(*http.Request) {
		return func(r *http.Request) {
			r.RemoteAddr = from
			if token != "" {
				r.Header.Set("Authorization", "Bearer "+token)
			}
		}
	}
	const here, there = "127.0.0.1:40000", "10.0.0.9:40000"
	for _, row := range []struct {
		name   string
		h      http.Handler
		how    func(*http.Request)
		status int
	}{
		{"without a token on the node", without, says("", here), http.StatusForbidden},
		{"with a token for a node without one", without, says(cfg.Token, here), http.StatusForbidden},
		{"HEAD", without, head, http.StatusForbidden},
		{"without the token", with, says("", here), http.StatusUnauthorized},
		{"with a wrong token", with, says("another-token-than-that", here), http.StatusUnauthorized},
		{"from another host", with, says(cfg.Token, there), http.StatusForbidden},
		{"with the token", with, says(cfg.Token, here), http.StatusOK},
		{"over the socket", onSocket(f), says("", ""), http.StatusOK},
	} {
		w := get(row.h, "/v1/catalog/backup", row.how)
		if w.Code != row.status || (row.status == http.StatusOK) != (w.Body.String() == "secret") {
			t.Errorf("a backup %s: %d %.100s; want %d", row.name, w.Code, w.Body, row.status)
		}
	}
	for _, path := range []string{"/v1/users", "/v1/users/permissions"} {
		if w := get(with, path, says("", here)); w.Code != http.StatusUnauthorized {
			t.Errorf("GET %s without the token = %d; want 401", path, w.Code)
		}
	}
	// Everybody may read the rest.
	for _, path := range []string{"/v1/catalog", "/v1/status", "/v1/node", "/v1/members"} {
		if w := get(with, path, says("", here)); w.Code != http.StatusOK {
			t.Errorf("GET %s without the token = %d; want 200", path, w.Code)
		}
	}
	for path, want := range map[string]string{"/v1/catalog/backup": "secret", "/v1/users?node=b": "user of b"} {
		if w := get(with, path, says("", here)); w.Code != http.StatusUnauthorized {
			t.Errorf("GET %s without the token = %d; want 401", path, w.Code)
		}
		if w := get(with, path, says(cfg.Token, here)); !strings.Contains(w.Body.String(), want) {
			t.Errorf("GET %s with the token = %d %s; want %q", path, w.Code, w.Body, want)
		}
	}
}

func TestFarmCAIsPublic(t *testing.T) {
	f := newTrustFarm()
	w := get(loopback(f), "/v1/trust/ca", nil)
	if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), `"pem": "-----BEGIN CERTIFICATE-----\nab"`) {
		t.Errorf("GET /v1/trust/ca = %d %s; want the certificate", w.Code, w.Body)
	}
	if ca, err := socketClient(t, f).FarmCA(t.Context(), time.Second); err != nil ||
		!strings.HasSuffix(ca.PEM, "\nab") {
		t.Errorf("FarmCA() = %+v, %v; want the certificate", ca, err)
	}
	f.members[0].node.Trust.CA = ""
	wantError(t, "without a CA", get(loopback(f), "/v1/trust/ca", nil), http.StatusNotFound, "no_farm")
}

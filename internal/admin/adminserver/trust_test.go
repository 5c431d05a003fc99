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

// trustFarm extends testFarm with the certificate and token methods. FarmCA returns the first member's CA.
type trustFarm struct {
	*testFarm
	secret token.Secret
	err    error         // error returned by Secret, FarmCA and the Revoke methods
	delay  time.Duration // how long a change takes

	mu    sync.Mutex
	calls []string // log of the revocations that the backend was asked to make
}

// secret is a fake agent token.
const secret = "pullonce-agent.very-secret"

// agentTokenID identifies the token that the test agents used to join the farm.
const agentTokenID = "0123456789ab"

func newTrustFarm() *trustFarm {
	f := &trustFarm{testFarm: newFarm(testMember{id: "a"}), secret: token.NewSecret()}
	f.members[0].node.Trust = adminapi.NodeTrust{CA: "ab", Server: true, Revoked: []string{"z"}}
	return f
}

func (f *trustFarm) recordChange(ctx context.Context, what string) error {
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

// withAgents is a trustFarm whose member list contains one server and two agents.
type withAgents struct{ *trustFarm }

func (withAgents) Members() []member.Member {
	return []member.Member{
		{ID: "a", Name: "alpha", Server: true},
		{ID: "b", Name: "beta", Token: agentTokenID},
		{ID: "c", Name: "gamma", Token: agentTokenID + "-1"}, // expired token
	}
}

func (f *trustFarm) RevokeToken(ctx context.Context, id string) (int, error) {
	return 1, f.recordChange(ctx, "revoke token "+id)
}

func (f *trustFarm) RevokeNode(ctx context.Context, id string) (int, error) {
	return 1, f.recordChange(ctx, "revoke "+id)
}

func TestTokenCreateAndRevoke(t *testing.T) {
	f := newTrustFarm()
	c := socketClient(t, f)
	if server, err := c.CreateToken(t.Context(), true, 0); err != nil || server.Token != f.secret.ServerToken().Text() {
		t.Errorf("CreateToken(server) = %v, %v; want the server token", server, err)
	}

	created, err := c.CreateToken(t.Context(), false, time.Hour)
	agent, _ := token.Parse(created.Token)
	if err != nil ||
		!f.secret.Accepts(created.ID, agent.Proof()) || time.Until(created.Expires).Round(time.Hour) != time.Hour {
		t.Errorf("CreateToken(1h) = %v (expires %v), %v; want a valid agent token that expires in 1h",
			created, created.Expires, err)
	}

	r, err := socketClient(t, withAgents{f}).RevokeToken(t.Context(), agentTokenID)
	if err != nil || !slices.Equal(r.Nodes, []string{"beta"}) {
		t.Errorf("RevokeToken() = %+v, %v; want Nodes = [beta]", r, err)
	}
}

// Revoking a server or an unknown node requires the force option. A malformed node ID is always rejected.
func TestRevokeNodeValidatesTarget(t *testing.T) {
	unlisted := strings.Repeat("a", 26)
	for _, row := range []struct {
		node                        string
		force                       bool
		id, unrevokedToken, wantErr string
	}{
		{node: "b", id: "b", unrevokedToken: agentTokenID},
		{node: "c", id: "c"},
		{node: "z", id: "z"},
		{node: "off", id: "off"},
		{node: "a", wantErr: "create new tokens"},
		{node: "a", force: true, id: "a"},
		{node: unlisted, wantErr: "unknown node"},
		{node: unlisted, force: true, id: unlisted},
		{node: "mistyped", force: true, wantErr: "unknown node"},
	} {
		f := newTrustFarm()
		f.missing.Hosts = []member.Member{{ID: "off", State: member.Gone}}

		r, err := socketClient(t, withAgents{f}).RevokeNode(t.Context(), row.node, row.force)
		if row.wantErr != "" {
			if !strings.Contains(fmt.Sprint(err), row.wantErr) || len(f.calls) > 0 {
				t.Errorf("RevokeNode(%s, force=%v) = %v with backend calls %v; want error %q and no calls",
					row.node, row.force, err, f.calls, row.wantErr)
			}
			continue
		}

		if err != nil || r.UnrevokedTokenID != row.unrevokedToken ||
			!slices.Equal(f.calls, []string{"revoke " + row.id}) {
			t.Errorf("RevokeNode(%s, force=%v) = %+v, %v with backend calls %v; want one revocation that matches %+v",
				row.node, row.force, r, err, f.calls, row)
		}
	}
}

func TestInvalidTokenAndRevokeRequestsChangeNothing(t *testing.T) {
	f := newTrustFarm()
	h := socketHandler(f)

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
		wantError(t, "POST over TCP to "+path, get(loopbackHandler(f), path, post), http.StatusForbidden, "forbidden")
		wantError(t, "cross-origin "+path, get(h, path, func(r *http.Request) {
			post(r)
			r.Header.Set("Origin", "https://evil.example")
		}), http.StatusForbidden, "forbidden")
	}

	if len(f.calls) > 0 {
		t.Errorf("backend calls after rejected requests = %v; want none", f.calls)
	}
}

func TestBackendErrorsMapToStatusCodes(t *testing.T) {
	f := newTrustFarm()
	h := socketHandler(f)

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

// A token's secret appears only in the response that creates the token, never in logs, status or formatted values.
func TestTokenSecretDoesNotLeak(t *testing.T) {
	f := newTrustFarm()
	var log bytes.Buffer
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	h := adminserver.New(cfg, f, nil, slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug})))
	secret := f.secret.ServerToken().Text()

	w := get(h, "/v1/trust/tokens?server=true", post)
	if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), secret) {
		t.Fatalf("POST /v1/trust/tokens = %d %s; want 200 and the server token", w.Code, w.Body)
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
			t.Errorf("GET %s = %d %s; want 200 without the token secret", path, w.Code, w.Body)
		}
	}

	token := adminapi.NewToken{Token: secret, ID: "id1"}
	slog.New(slog.NewJSONHandler(&log, nil)).Info("made", "token", token)
	shown := fmt.Sprintf("%v %+v %#v %s %q", token, token, token, token, token)
	if !strings.Contains(log.String(), "operator changed the farm") || strings.Contains(log.String()+shown, secret) {
		t.Errorf("log = %s, formatted token = %s; want the change logged and no secret in either", log.String(), shown)
	}
}

// Up to 16 revocations run concurrently, and they complete even if their clients disconnect.
func TestRevokeNodeLimitsParallelRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTrustFarm()
		f.delay = time.Minute
		h := socketHandler(f)

		codes := make(chan int, 20)
		for range 18 {
			go func() {
				ctx, cancel := context.WithTimeout(t.Context(), time.Second) // simulate a client that disconnects
				defer cancel()
				codes <- get(h, "/v1/trust/nodes/revoke?id=z", func(r *http.Request) {
					post(r)
					*r = *r.WithContext(ctx)
				}).Code
			}()
		}

		for i := range 18 {
			if got := <-codes; (got == http.StatusServiceUnavailable) != (i < 2) {
				t.Errorf("response %d has status %d; want 503 for the first two responses only", i, got)
			}
		}
		if len(f.calls) != 16 || slices.Contains(f.calls, "revoke z after its context ended") {
			t.Errorf("backend calls = %v; want 16 revocations, none of them cancelled", f.calls)
		}
	})
}

// tokenHandler returns an admin API handler that is configured for a TCP listener with an admin token.
func tokenHandler(f adminserver.Backend) http.Handler {
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	cfg.Token = "the-admin-token-of-a-node"
	return adminserver.New(cfg, f, nil, discardLogger())
}

// bearer returns a function that turns a request into a POST from localhost with the given Authorization header.
func bearer(token string) func(*http.Request) {
	return func(r *http.Request) {
		post(r)
		r.RemoteAddr = "127.0.0.1:40000"
		r.Header.Set("Authorization", token)
	}
}

func TestAdminTokenAllowsChangesOverHTTP(t *testing.T) {
	f := newTrustFarm()
	h := tokenHandler(f)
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

	wantError(t, "remote client", get(h, path, func(r *http.Request) {
		bearer("Bearer the-admin-token-of-a-node")(r)
		r.RemoteAddr = "10.0.0.9:4000"
	}), http.StatusForbidden, "forbidden")
	wantError(t, "cross-origin", get(h, path, func(r *http.Request) {
		bearer("Bearer the-admin-token-of-a-node")(r)
		r.Header.Set("Origin", "http://evil.example")
	}), http.StatusForbidden, "forbidden")
	if len(f.calls) > 0 {
		t.Fatalf("backend calls after rejected requests = %v; want none", f.calls)
	}

	if w := get(h, path, bearer("bearer the-admin-token-of-a-node")); w.Code != http.StatusOK || len(f.calls) != 1 {
		t.Errorf("POST with the correct admin token = %d %s; want 200 and 1 backend call", w.Code, w.Body)
	}
	if w := get(h, "/v1/node", nil); w.Code != http.StatusOK {
		t.Errorf("GET /v1/node without the admin token = %d; want 200", w.Code)
	}
}

func TestAdminTokenFailuresAreRateLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newTrustFarm()
		h := tokenHandler(f)

		start := time.Now()
		for range 3 {
			get(h, "/v1/trust/tokens", bearer("Bearer wrong"))
		}
		if took := time.Since(start); took != 0 {
			t.Errorf("first 3 requests with an incorrect token took %v; want no delay", took)
		}

		codes := map[int]int{}
		responses := make(chan *httptest.ResponseRecorder, 100)
		for range 100 {
			go func() { responses <- get(h, "/v1/trust/tokens", bearer("Bearer wrong")) }()
		}
		for range 100 {
			codes[(<-responses).Code]++
		}
		if took := time.Since(start); took != 8*time.Second || codes[401] != 8 || codes[429] != 92 {
			t.Errorf("responses by status code = %v after %v; want 8 with status 401 and 92 with status 429 after 8s",
				codes, took)
		}

		w := get(h, "/v1/trust/tokens", bearer("Bearer the-admin-token-of-a-node"))
		if w.Code != http.StatusOK || time.Since(start) != 9*time.Second {
			t.Errorf("POST with the correct token = %d after %v in total; want 200 after 9s", w.Code, time.Since(start))
		}

		if get(h, "/v1/trust/tokens", bearer("Bearer wrong")); time.Since(start) != 9*time.Second {
			t.Errorf("total time after another incorrect token = %v; want 9s, because a success resets the delay",
				time.Since(start))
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
			t.Errorf("Validate() with token %q = %v; want an error that does not reveal the token", token, err)
		}
	}
}

// FuzzStatusOfAMember makes one member report an arbitrary status. The farm status must still encode as JSON, and its
// list of revoked nodes must not change.
func FuzzStatusOfAMember(f *testing.F) {
	localTrust := adminapi.NodeTrust{CA: "ab", Revoked: []string{"stolen"}}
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
			newFarm(testMember{id: "a", node: adminapi.NodeStatus{Trust: localTrust}}, liar), time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := json.Marshal(s); err != nil || !slices.Equal(s.Trust.Revoked, localTrust.Revoked) {
			t.Errorf("farm trust state = %+v (JSON encoding error: %v); want %+v and no error",
				s.Trust, err, localTrust)
		}
	})
}

// Only operators may download a backup or list the users. A backup contains all hosted image names and user accounts.
func TestSensitiveEndpointsRequireOperator(t *testing.T) {
	f := &catalogFarm{testFarm: newFarm(testMember{id: "a"}), backup: []byte("secret")}
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	noToken := adminserver.New(cfg, f, nil, slog.New(slog.DiscardHandler))
	cfg.Token = "a-token-that-nobody-guesses"
	withToken := adminserver.New(cfg, f, nil, slog.New(slog.DiscardHandler))

	head := func(r *http.Request) { r.Method = http.MethodHead }
	auth := func(token, from string) func(*http.Request) {
		return func(r *http.Request) {
			r.RemoteAddr = from
			if token != "" {
				r.Header.Set("Authorization", "Bearer "+token)
			}
		}
	}

	const local, remote = "127.0.0.1:40000", "10.0.0.9:40000"
	for _, row := range []struct {
		name   string
		h      http.Handler
		change func(*http.Request)
		status int
	}{
		{"no token configured or sent", noToken, auth("", local), http.StatusForbidden},
		{"token sent but not configured", noToken, auth(cfg.Token, local), http.StatusForbidden},
		{"HEAD", noToken, head, http.StatusForbidden},
		{"missing token", withToken, auth("", local), http.StatusUnauthorized},
		{"incorrect token", withToken, auth("another-token-than-that", local), http.StatusUnauthorized},
		{"remote client", withToken, auth(cfg.Token, remote), http.StatusForbidden},
		{"correct token", withToken, auth(cfg.Token, local), http.StatusOK},
		{"unix socket", socketHandler(f), auth("", ""), http.StatusOK},
	} {
		w := get(row.h, "/v1/catalog/backup", row.change)
		if w.Code != row.status || (row.status == http.StatusOK) != (w.Body.String() == "secret") {
			t.Errorf("%s: backup response = %d %.100s; want %d", row.name, w.Code, w.Body, row.status)
		}
	}

	for _, path := range []string{"/v1/users", "/v1/users/permissions"} {
		if w := get(withToken, path, auth("", local)); w.Code != http.StatusUnauthorized {
			t.Errorf("GET %s without the token = %d; want 401", path, w.Code)
		}
	}

	// The status endpoints do not require a token.
	for _, path := range []string{"/v1/catalog", "/v1/status", "/v1/node", "/v1/members"} {
		if w := get(withToken, path, auth("", local)); w.Code != http.StatusOK {
			t.Errorf("GET %s without the token = %d; want 200", path, w.Code)
		}
	}

	for path, want := range map[string]string{"/v1/catalog/backup": "secret", "/v1/users?node=b": "user of b"} {
		if w := get(withToken, path, auth("", local)); w.Code != http.StatusUnauthorized {
			t.Errorf("GET %s without the token = %d; want 401", path, w.Code)
		}
		if w := get(withToken, path, auth(cfg.Token, local)); !strings.Contains(w.Body.String(), want) {
			t.Errorf("GET %s with the token = %d %s; want %q", path, w.Code, w.Body, want)
		}
	}
}

func TestFarmCAIsPublic(t *testing.T) {
	f := newTrustFarm()
	w := get(loopbackHandler(f), "/v1/trust/ca", nil)
	if w.Code != http.StatusOK || !strings.Contains(w.Body.String(), `"pem": "-----BEGIN CERTIFICATE-----\nab"`) {
		t.Errorf("GET /v1/trust/ca = %d %s; want the certificate", w.Code, w.Body)
	}

	ca, err := socketClient(t, f).FarmCA(t.Context(), time.Second)
	if err != nil || !strings.HasSuffix(ca.PEM, "\nab") {
		t.Errorf("FarmCA() = %+v, %v; want the certificate", ca, err)
	}

	f.members[0].node.Trust.CA = ""
	wantError(t, "without a CA", get(loopbackHandler(f), "/v1/trust/ca", nil), http.StatusNotFound, "no_farm")
}

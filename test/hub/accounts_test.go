package hub_test

import (
	"bytes"
	"encoding/json"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
)

const (
	teamPath  = "/v2/team/app/manifests/1"
	teamScope = "repository:team/app:pull"
)

// getBasic sends a GET request with Basic credentials and returns the status code and headers. If user is empty, the
// request is anonymous.
func (c *client) getBasic(path, user, password string) (int, http.Header) {
	c.t.Helper()
	req, err := http.NewRequestWithContext(c.t.Context(), http.MethodGet, c.h.URL()+path, nil)
	if err != nil {
		c.t.Fatal(err)
	}
	if user != "" {
		req.SetBasicAuth(user, password)
	}

	resp, err := c.http.Do(req)
	if err != nil {
		c.t.Fatal(err)
	}
	_ = resp.Body.Close()
	return resp.StatusCode, resp.Header
}

func TestSetReadersControlsWhoCanPull(t *testing.T) {
	h := startHub(t, hub.Config{Users: map[string]string{"ann": "secret", "bob": "word"}})
	addRandomImage(t, h, "team/app", "1", 5000)
	c := newClient(t, h)
	pullAs := func(user, password string, want int) {
		t.Helper()
		c.login(user, password, teamScope)
		c.wantStatus(c.do("GET", teamPath), want)
	}

	pullAs("", "", 200)

	h.SetReaders("team/app", "ann")
	pullAs("", "", 401)
	pullAs("bob", "word", 401)
	pullAs("ann", "secret", 200)

	h.SetReaders("team/app")
	c.wantStatus(c.do("GET", teamPath), 200) // the existing token remains valid

	h.RevokeTokens()
	c.wantStatus(c.do("GET", teamPath), 401)
	pullAs("ann", "secret", 401)

	h.SetReaders("team/app", "bob")
	pullAs("bob", "word", 200)

	h.SetPublic("team/app")
	pullAs("", "", 200)
}

func TestSetPasswordReplacesOldPassword(t *testing.T) {
	h := startHub(t, hub.Config{Users: map[string]string{"ann": "old"}, Basic: true})
	addRandomImage(t, h, "team/app", "1", 5000)
	h.SetReaders("team/app", "ann")
	c := newClient(t, h)

	h.SetPassword("ann", "new")
	for password, want := range map[string]int{"old": 401, "new": 200} {
		if got, _ := c.getBasic(teamPath, "ann", password); got != want {
			t.Errorf("GET with the %s password = %d; want %d", password, got, want)
		}
	}
}

func TestBasicAuthEnforcesPermissions(t *testing.T) {
	h := startHub(t, hub.Config{
		Users:   map[string]string{"ann": "secret", "bob": "word"},
		Private: map[string][]string{"team/app": {"ann"}},
		Basic:   true,
	})
	addRandomImage(t, h, "team/app", "1", 5000)
	addRandomImage(t, h, "library/app", "1", 5000)
	c := newClient(t, h)

	for _, tt := range []struct {
		path, user, password string
		want                 int
	}{
		{"/v2/", "", "", 401},
		{"/v2/", "ann", "secret", 200},
		{"/v2/library/app/manifests/1", "", "", 200},
		{"/v2/library/app/manifests/1", "ann", "wrong", 401},
		{teamPath, "", "", 401},
		{teamPath, "bob", "word", 403},
		{teamPath, "ann", "secret", 200},
	} {
		got, header := c.getBasic(tt.path, tt.user, tt.password)
		if got != tt.want || (got == 401) != strings.HasPrefix(header.Get("WWW-Authenticate"), "Basic ") {
			t.Errorf("GET %s as user %q = %d with challenge %q; want %d (with a Basic challenge only for 401)",
				tt.path, tt.user, got, header.Get("WWW-Authenticate"), tt.want)
		}
	}
}

func TestPrivateRepoReturns404WhenHidden(t *testing.T) {
	for _, basic := range []bool{false, true} {
		h := startHub(t, hub.Config{
			Users:   map[string]string{"ann": "secret", "bob": "word"},
			Private: map[string][]string{"team/app": {"ann"}},
			Basic:   basic,
			Hide:    true,
		})
		addRandomImage(t, h, "team/app", "1", 5000)
		c := newClient(t, h)

		for _, tt := range []struct {
			user, password string
			want           int
		}{{"", "", 404}, {"bob", "word", 404}, {"ann", "secret", 200}} {
			var got int
			if basic {
				got, _ = c.getBasic(teamPath, tt.user, tt.password)
			} else {
				c.login(tt.user, tt.password, teamScope)
				got = c.do("GET", teamPath).status
			}

			if got != tt.want {
				t.Errorf("GET manifest as user %q (Basic auth: %v) returned status %d; want %d",
					tt.user, basic, got, tt.want)
			}
		}
	}
}

func TestStatsCountRequestsByUser(t *testing.T) {
	h := startHub(t, hub.Config{Users: map[string]string{"ann": "secret"}})
	addRandomImage(t, h, "team/app", "1", 5000)
	c := newClient(t, h)

	c.login("", "", teamScope)
	c.wantStatus(c.do("GET", teamPath), 200)

	c.login("ann", "secret", teamScope)
	for range 2 {
		c.wantStatus(c.do("GET", teamPath), 200)
	}

	byUser := h.Stats().ByUser
	if byUser[""] != (hub.UserStats{Requests: 1, Tokens: 1}) ||
		byUser["ann"] != (hub.UserStats{Requests: 2, Tokens: 1}) || len(byUser) != 2 {
		t.Errorf("Stats().ByUser = %+v; want 1 anonymous request and 2 from ann, with 1 token each", byUser)
	}

	h.Reset()
	if byUser := h.Stats().ByUser; len(byUser) != 0 {
		t.Errorf("Stats().ByUser after Reset = %+v; want an empty map", byUser)
	}
}

func TestTokenServiceVerifiesIdentityTokens(t *testing.T) {
	h := startHub(t,
		hub.Config{Users: map[string]string{"ann": "secret"}, Private: map[string][]string{"team/app": {"ann"}}})
	addRandomImage(t, h, "team/app", "1", 5000)
	c := newClient(t, h)

	for token, want := range map[string]int{
		h.IdentityToken("ann"):       200,
		h.IdentityToken("eve"):       401,
		h.IdentityToken("ann") + "x": 401,
		"":                           401,
	} {
		resp, err := c.http.PostForm(h.TokenURL(), url.Values{
			"grant_type":    {"refresh_token"},
			"refresh_token": {token},
			"service":       {"registry.docker.io"},
			"scope":         {teamScope},
		})
		if err != nil {
			t.Fatal(err)
		}

		var body struct {
			Token string `json:"access_token"`
		}
		err = json.NewDecoder(resp.Body).Decode(&body)
		_ = resp.Body.Close()
		if err != nil || resp.StatusCode != want {
			t.Errorf("POST /token with identity token %q = %s, %v; want status %d", token, resp.Status, err, want)
		}

		if want == 200 {
			c.token = body.Token
			c.wantStatus(c.do("GET", teamPath), 200)
		}
	}
}

func TestAdminAPIChangesPermissions(t *testing.T) {
	h := startHub(t, hub.Config{Users: map[string]string{"ann": "old"}, Basic: true, AdminListen: "127.0.0.1:0"})
	addRandomImage(t, h, "team/app", "1", 5000)
	c := newClient(t, h)

	post := func(path, body string) {
		t.Helper()
		resp, err := c.http.Post(h.AdminURL()+path, "application/json", bytes.NewReader([]byte(body)))
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()
		if resp.StatusCode != http.StatusNoContent {
			t.Fatalf("POST %s = %s; want 204", path, resp.Status)
		}
	}

	post("/hub/password", `{"user":"ann","password":"new"}`)
	post("/hub/readers", `{"repo":"team/app","users":["ann"]}`)
	if got, _ := c.getBasic(teamPath, "", ""); got != 401 {
		t.Errorf("anonymous GET of a private manifest = %d; want 401", got)
	}
	if got, _ := c.getBasic(teamPath, "ann", "new"); got != 200 {
		t.Errorf("GET with ann's new password = %d; want 200", got)
	}

	post("/hub/readers", `{"repo":"team/app"}`)
	if got, _ := c.getBasic(teamPath, "ann", "new"); got != 403 {
		t.Errorf("GET after removing ann's read permission = %d; want 403", got)
	}

	post("/hub/readers", `{"repo":"team/app","public":true}`)
	if got, _ := c.getBasic(teamPath, "", ""); got != 200 {
		t.Errorf("anonymous GET of a public manifest = %d; want 200", got)
	}

	// Revocation affects only bearer tokens, so test it on a Hub that uses token authentication.
	h = startHub(t, hub.Config{AdminListen: "127.0.0.1:0"})
	c = newPullClient(t, h, "team/app")
	c.wantStatus(c.do("GET", "/v2/"), 200)
	post("/hub/revoke", ``)
	c.wantStatus(c.do("GET", "/v2/"), 401)
}

package hub

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"
)

func (c claims) allows(repo, action string) bool {
	return slices.ContainsFunc(c.Access, func(a access) bool {
		return a.Type == "repository" && a.Name == repo && slices.Contains(a.Actions, action)
	})
}

var tokenHeader = base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"HS256","typ":"JWT"}`))

func (h *Hub) signToken(c claims) string {
	raw, err := json.Marshal(c)
	if err != nil {
		panic(fmt.Sprintf("marshal claims: %v", err)) // strings and numbers always marshal
	}
	signed := tokenHeader + "." + base64.RawURLEncoding.EncodeToString(raw)
	return signed + "." + h.mac(signed)
}

// claims is the payload of a token, in Docker Hub's format.
type claims struct {
	Issuer   string   `json:"iss"`
	User     string   `json:"sub"` // empty for anonymous tokens
	ID       string   `json:"jti"` // distinguishes tokens issued in the same second
	Audience string   `json:"aud"`
	Issued   int64    `json:"iat"`
	Expires  int64    `json:"exp"` // Unix time in seconds
	Access   []access `json:"access"`
	Epoch    int64    `json:"epoch"` // RevokeTokens starts a new epoch
}

// access lists the actions that a token permits on one resource.
type access struct {
	Type    string   `json:"type"`
	Name    string   `json:"name"`
	Actions []string `json:"actions"`
}

// tokenResponse is the response of the token service. OAuth2 clients read access_token.
type tokenResponse struct {
	Token       string    `json:"token"`
	AccessToken string    `json:"access_token"`
	Scope       string    `json:"scope,omitempty"`
	ExpiresIn   int       `json:"expires_in"`
	IssuedAt    time.Time `json:"issued_at"`
}

// serveToken handles a token request. It accepts a GET with optional Basic credentials, or an OAuth2 POST with a
// password or an identity token.
func (h *Hub) serveToken(w http.ResponseWriter, r *http.Request) {
	q := request{kind: Token, method: r.Method, from: hostname(r.RemoteAddr), anonymous: h.isAnonymous(r)}
	q.repo = strings.TrimSuffix(strings.TrimPrefix(r.URL.Query().Get("scope"), "repository:"), ":pull")
	a := h.newResponse(w, r, q)
	h.stats.countRequest(q, r)
	if !a.applyHeaderFaults(r, h.connectionFaults(q)) || !a.applyHeaderFaults(r, h.requestFaults(q)) {
		return
	}
	defer a.finish()

	if r.Method != http.MethodGet && r.Method != http.MethodPost {
		writeError(a, http.StatusMethodNotAllowed, "UNSUPPORTED", "the token service takes GET and POST")
		return
	}
	r.Body = http.MaxBytesReader(w, r.Body, 1<<20)
	if err := r.ParseForm(); err != nil {
		writeError(a, http.StatusBadRequest, "BAD_REQUEST", "the form cannot be read")
		return
	}

	user, err := h.authenticate(r)
	h.stats.byUser(user, func(u *UserStats) { u.Tokens++ })
	if err != nil {
		h.stats.change(func(s *Stats) { s.FailedLogins++ })
		writeJSON(a, http.StatusUnauthorized, map[string]string{"details": "incorrect username or password"})
		return
	}

	writeJSON(a, http.StatusOK, h.issueToken(user, r.Form["scope"]))
}

// isAnonymous reports whether a request has neither a password nor a user's token.
func (h *Hub) isAnonymous(r *http.Request) bool {
	if _, _, hasPassword := r.BasicAuth(); hasPassword || r.Method == http.MethodPost {
		return false
	}
	c, _ := h.readToken(strings.TrimPrefix(r.Header.Get("Authorization"), "Bearer "))
	return c.User == ""
}

// authenticate verifies the credentials in a token request and returns the user name, or "" for an anonymous request.
func (h *Hub) authenticate(r *http.Request) (string, error) {
	name, password, ok := r.BasicAuth()
	if r.Method == http.MethodPost {
		switch r.PostForm.Get("grant_type") {
		case "password":
			name = r.PostForm.Get("username")
			password = r.PostForm.Get("password")
			ok = true
		case "refresh_token":
			return h.userOfIdentityToken(r.PostForm.Get("refresh_token"))
		}
	}

	if !ok {
		return "", nil
	}
	return name, h.accounts.check(name, password)
}

// issueToken returns a token for the requested scopes, limited to the user's permissions.
func (h *Hub) issueToken(user string, scopes []string) tokenResponse {
	issued := time.Now().UTC()
	c := claims{
		Issuer:   "auth.docker.io",
		User:     user,
		ID:       rand.Text(),
		Audience: h.cfg.Service,
		Issued:   issued.Unix(),
		Expires:  issued.Add(h.cfg.TokenTTL).Unix(),
		Epoch:    h.accounts.currentEpoch(),
	}

	for _, text := range scopes {
		for scope := range strings.FieldsSeq(text) {
			if granted, ok := h.grantScope(user, scope); ok {
				c.Access = append(c.Access, granted)
			}
		}
	}

	token := h.signToken(c)
	return tokenResponse{
		Token:       token,
		AccessToken: token,
		Scope:       strings.Join(scopes, " "),
		ExpiresIn:   int(h.cfg.TokenTTL / time.Second),
		IssuedAt:    issued,
	}
}

// grantScope parses a scope such as "repository:library/app:pull,push" and returns the subset granted to user.
func (h *Hub) grantScope(user, scope string) (access, bool) {
	kind, rest, _ := strings.Cut(scope, ":")
	at := strings.LastIndex(rest, ":")
	if kind != "repository" || at <= 0 {
		return access{}, false
	}

	a := access{Type: kind, Name: rest[:at]}
	for action := range strings.SplitSeq(rest[at+1:], ",") {
		if h.accounts.allows(user, a.Name, action) {
			a.Actions = append(a.Actions, action)
		}
	}
	return a, len(a.Actions) > 0
}

// mac returns the base64-encoded HMAC of text.
func (h *Hub) mac(text string) string {
	m := hmac.New(sha256.New, h.key)
	m.Write([]byte(text))
	return base64.RawURLEncoding.EncodeToString(m.Sum(nil))
}

// readToken returns the claims of a token. It fails if the token is incorrectly signed, expired or revoked.
func (h *Hub) readToken(token string) (claims, error) {
	var c claims
	at := strings.LastIndex(token, ".")
	if at < 0 || !hmac.Equal([]byte(h.mac(token[:at])), []byte(token[at+1:])) {
		return c, errors.New("invalid token signature")
	}

	_, payload, _ := strings.Cut(token[:at], ".")
	raw, err := base64.RawURLEncoding.DecodeString(payload)
	if err != nil {
		return c, err
	}
	if err := json.Unmarshal(raw, &c); err != nil {
		return c, err
	}

	if time.Now().Unix() >= c.Expires || c.Epoch != h.accounts.currentEpoch() {
		return c, errors.New("token has expired or been revoked")
	}
	return c, nil
}

// authorize returns the claims of the request's token. If the token does not permit the request, it sends an error
// response and returns false.
func (h *Hub) authorize(w http.ResponseWriter, r *http.Request, q request) (claims, bool) {
	if h.cfg.AuthOff {
		return claims{}, true
	}
	if h.cfg.Basic {
		return h.authorizeBasic(w, r, q)
	}

	bearer, ok := strings.CutPrefix(r.Header.Get("Authorization"), "Bearer ")
	if !ok {
		h.challenge(w, r, q, "")
		return claims{}, false
	}
	c, err := h.readToken(bearer)
	if err != nil {
		h.challenge(w, r, q, "invalid_token")
		return claims{}, false
	}

	for _, action := range q.actions() {
		switch {
		case q.repo == "" || c.allows(q.repo, action):
		case h.cfg.Hide && !q.writes():
			h.writeHidden(w, q)
			return claims{}, false
		default:
			h.challenge(w, r, q, "insufficient_scope")
			return claims{}, false
		}
	}
	return c, true
}

// actions returns the permissions that the request needs.
func (q request) actions() []string {
	switch {
	case q.method == http.MethodDelete:
		return []string{"delete"}
	case q.writes():
		return []string{"pull", "push"}
	}
	return []string{"pull"}
}

func (h *Hub) challenge(w http.ResponseWriter, r *http.Request, q request, problem string) {
	h.stats.change(func(s *Stats) { s.Challenges++ })

	text := fmt.Sprintf("Bearer realm=%q,service=%q", h.publicURL(authEndpoint, r)+"/token", h.cfg.Service)
	var detail any
	if q.repo != "" {
		text += fmt.Sprintf(",scope=%q", "repository:"+q.repo+":"+strings.Join(q.actions(), ","))
		detail = []map[string]string{{
			"Type":   "repository",
			"Class":  "",
			"Name":   q.repo,
			"Action": strings.Join(q.actions(), ","),
		}}
	}
	if problem != "" {
		text += fmt.Sprintf(",error=%q", problem)
	}

	w.Header().Set("WWW-Authenticate", text)
	writeErrorDetail(w, http.StatusUnauthorized, "UNAUTHORIZED", "authentication required", detail)
}

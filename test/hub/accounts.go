package hub

import (
	"crypto/hmac"
	"encoding/base64"
	"errors"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
)

// accounts holds the Hub's users and their permissions. It is safe for concurrent use.
type accounts struct {
	mu        sync.Mutex
	passwords map[string]string
	readers   map[string][]string // allowed users, keyed by private repository
	epoch     int64               // incremented to revoke existing tokens
}

var errBadCredentials = errors.New("unknown user or wrong password")

// allows reports whether user may perform action on repo. An empty user means an anonymous client.
func (r *accounts) allows(user, repo, action string) bool {
	r.mu.Lock()
	readers, private := r.readers[repo]
	r.mu.Unlock()

	if private && !slices.Contains(readers, user) {
		return false
	}

	switch action {
	case "pull":
		return true
	case "push", "delete":
		return user != ""
	}
	return false
}

// SetReaders makes a repository private, so that only the given users can read it. As on Docker Hub, existing tokens
// remain valid until they expire; use RevokeTokens to invalidate them.
func (h *Hub) SetReaders(repo string, users ...string) {
	h.accounts.mu.Lock()
	defer h.accounts.mu.Unlock()
	h.accounts.readers[repo] = slices.Clone(users)
}

// SetPublic makes a repository public.
func (h *Hub) SetPublic(repo string) {
	h.accounts.mu.Lock()
	defer h.accounts.mu.Unlock()
	delete(h.accounts.readers, repo)
}

// SetPassword changes a user's password, or creates the user.
func (h *Hub) SetPassword(user, password string) {
	h.accounts.mu.Lock()
	defer h.accounts.mu.Unlock()
	h.accounts.passwords[user] = password
}

// RevokeTokens invalidates all existing bearer tokens. Identity tokens remain valid.
func (h *Hub) RevokeTokens() {
	h.accounts.mu.Lock()
	defer h.accounts.mu.Unlock()
	h.accounts.epoch++
}

// IdentityToken returns a refresh token for user, like the one that `docker login` stores.
func (h *Hub) IdentityToken(user string) string {
	return base64.RawURLEncoding.EncodeToString([]byte(user)) + "." + h.mac("identity "+user)
}

// userOfIdentityToken verifies a token issued by IdentityToken and returns the user it belongs to.
func (h *Hub) userOfIdentityToken(token string) (string, error) {
	name, mac, _ := strings.Cut(token, ".")
	raw, err := base64.RawURLEncoding.DecodeString(name)
	if err != nil ||
		!hmac.Equal([]byte(h.mac("identity "+string(raw))), []byte(mac)) || !h.accounts.hasUser(string(raw)) {
		return "", errBadCredentials
	}
	return string(raw), nil
}

// authorizeBasic authorizes q using Basic authentication and returns the user's claims. If access is denied, it writes
// an error response and returns false.
func (h *Hub) authorizeBasic(w http.ResponseWriter, r *http.Request, q request) (claims, bool) {
	user, password, hasCredentials := r.BasicAuth()
	if hasCredentials && h.accounts.check(user, password) != nil || !hasCredentials && (q.repo == "" || q.writes()) {
		h.challengeBasic(w)
		return claims{}, false
	}

	for _, action := range q.actions() {
		switch {
		case q.repo == "" || h.accounts.allows(user, q.repo, action):
		case h.cfg.Hide && !q.writes():
			h.writeHidden(w, q)
			return claims{}, false
		case !hasCredentials:
			h.challengeBasic(w)
			return claims{}, false
		default:
			writeError(w, http.StatusForbidden, "DENIED", "requested access to the resource is denied")
			return claims{}, false
		}
	}

	return claims{User: user}, true
}

// writeHidden writes a 404 response, as if the repository did not exist.
func (h *Hub) writeHidden(w http.ResponseWriter, q request) {
	writeErrorDetail(w, http.StatusNotFound, "NAME_UNKNOWN", "repository name not known to registry",
		map[string]string{"name": q.repo})
}

func newAccounts(cfg Config) *accounts {
	r := &accounts{passwords: map[string]string{}, readers: map[string][]string{}}
	maps.Copy(r.passwords, cfg.Users)
	for repo, users := range cfg.Private {
		r.readers[repo] = slices.Clone(users)
	}
	return r
}

func (r *accounts) check(user, password string) error {
	r.mu.Lock()
	want, known := r.passwords[user]
	r.mu.Unlock()

	if !known || !hmac.Equal([]byte(want), []byte(password)) {
		return errBadCredentials
	}
	return nil
}

func (r *accounts) hasUser(user string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	_, ok := r.passwords[user]
	return ok
}

func (r *accounts) currentEpoch() int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.epoch
}

func (h *Hub) challengeBasic(w http.ResponseWriter) {
	h.stats.change(func(s *Stats) { s.Challenges++ })
	w.Header().Set("WWW-Authenticate", `Basic realm="`+h.cfg.Service+`"`)
	writeError(w, http.StatusUnauthorized, "UNAUTHORIZED", "authentication required")
}

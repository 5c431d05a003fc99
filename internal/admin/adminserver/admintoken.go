package adminserver

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"net/http"
	"net/netip"
	"strings"
	"time"
)

const (
	minTokenBytes = 16
	// After throttleThreshold consecutive invalid tokens, each check is delayed by checkDelay.
	throttleThreshold = 3
	checkDelay        = time.Second
	// failureExpiry is how long the failure count is kept after the last invalid token.
	failureExpiry = time.Minute
	// maxWaiting limits the queue of token checks. Additional requests are rejected immediately.
	maxWaiting = 8
)

// A tokenCheck verifies admin tokens. To prevent brute-force attacks, it checks one request at a time and adds a delay
// after repeated failures.
type tokenCheck struct {
	want      [sha256.Size]byte
	waiting   chan struct{}
	onInvalid func(r *http.Request, failures int) // called for each invalid token

	lock        chan struct{} // guards the fields below; a channel so that waiting can be cancelled
	failures    int           // consecutive invalid tokens
	lastFailure time.Time
}

// newTokenCheck returns a tokenCheck that stores only a hash of token.
func newTokenCheck(token string, onInvalid func(r *http.Request, failures int)) *tokenCheck {
	return &tokenCheck{
		want:      sha256.Sum256([]byte(token)),
		onInvalid: onInvalid,
		waiting:   make(chan struct{}, maxWaiting),
		lock:      make(chan struct{}, 1),
	}
}

// check returns nil if r carries the admin token and comes from this host. Otherwise, it returns an *adminapi.Error
// with status 401, 403 or 429. After repeated failures, even valid requests are delayed.
func (t *tokenCheck) check(w http.ResponseWriter, r *http.Request) error {
	if !fromLoopback(r) {
		return forbidden(
			"this request is only allowed from the node's own host, because HTTP does not encrypt the admin token")
	}

	scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	if !strings.EqualFold(scheme, "Bearer") || token == "" {
		return unauthorized(w, "this request needs the admin token; send the header Authorization: Bearer TOKEN")
	}

	select {
	case t.waiting <- struct{}{}:
		defer func() { <-t.waiting }()
	default:
		return newError(http.StatusTooManyRequests, codeBusy, "too many requests with wrong admin tokens")
	}

	select {
	case t.lock <- struct{}{}:
		defer func() { <-t.lock }()
	case <-r.Context().Done():
		return r.Context().Err()
	}

	valid, err := t.compare(r.Context(), token)
	if err == nil && !valid {
		t.onInvalid(r, t.failures)
		err = unauthorized(w, "wrong admin token")
	}
	return err
}

// compare reports whether token is the admin token, and updates the failure count. After throttleThreshold consecutive
// failures, it waits for checkDelay before comparing. The caller must hold t.lock.
func (t *tokenCheck) compare(ctx context.Context, token string) (bool, error) {
	if time.Since(t.lastFailure) >= failureExpiry {
		t.failures = 0
	}

	if t.failures >= throttleThreshold {
		select {
		case <-time.After(checkDelay):
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}

	got := sha256.Sum256([]byte(token))
	if subtle.ConstantTimeCompare(got[:], t.want[:]) == 1 {
		t.failures = 0
		return true, nil
	}

	t.failures++
	t.lastFailure = time.Now()
	return false, nil
}

func unauthorized(w http.ResponseWriter, message string) error {
	w.Header().Set("WWW-Authenticate", "Bearer")
	return newError(http.StatusUnauthorized, codeUnauthorized, message)
}

func fromLoopback(r *http.Request) bool {
	from, err := netip.ParseAddrPort(r.RemoteAddr)
	return err == nil && normalize(from.Addr()).IsLoopback()
}

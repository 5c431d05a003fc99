package access

import (
	"bytes"
	"context"
	"log/slog"
	"slices"
	"time"

	"golang.org/x/crypto/bcrypt"
	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/auth"
)

// login verifies a Basic credential. It returns the user name, and when the credential ends, or the zero time if it
// does not. It records that the user logged in through the given node.
//
// login returns errInvalidCredentials, errExpired or a TooManyLoginsError if it rejects the credential. Any other error
// means that the check failed to complete.
func (a *Authority) login(ctx context.Context, node string, c auth.Credential) (string, time.Time, error) {
	user, _, ok := c.Basic()
	if !ok || checkUserName(user) != nil {
		return "", time.Time{}, errInvalidCredentials
	}

	value, err := a.settings.Setting(ctx, UserKeys+user, mayBeStale(ctx))
	if err != nil {
		return "", time.Time{}, err
	}
	account, err := ParseAccount(value)
	if err != nil {
		return "", time.Time{}, err
	}

	hash, err := a.matchingHash(ctx, node, c, account.hashes(time.Now()), value)
	if err != nil {
		return "", time.Time{}, err
	}

	end := account.end(hash)
	if !end.IsZero() && !time.Now().Before(end) {
		return "", time.Time{}, errExpired
	}

	a.recordLogin(ctx, node, user, hash)
	if hash != account.Hash {
		a.recordOldUse(ctx, node, user, account.Old.Replaced)
	}
	return user, end, nil
}

// matchingHash returns the one of hashes that matches the password in c. stored is the account that they come from. A
// match is cached for loginTTL.
func (a *Authority) matchingHash(
	ctx context.Context, node string, c auth.Credential, hashes []string, stored []byte,
) (string, error) {
	// Skip the rate limit only if this member has already submitted this credential successfully. If every cached
	// credential skipped it, a rate-limited member could keep guessing passwords, because a correct guess would still
	// succeed.
	own := memberCredential{node, a.secret.KeyOf(c)}
	if known, ok := a.verified.Get(own); ok && slices.Contains(hashes, known.hash) {
		return known.hash, nil
	}

	// A repeated wrong password is not a new guess, so it must not use up the limit that the right password needs.
	if compared, ok := a.rejected.Get(own); ok && bytes.Equal(compared, stored) {
		return "", errInvalidCredentials
	}

	limit := a.limitOf(node)
	if !limit.rate.Allow() {
		if a.limitLog.Allow() {
			a.log.LogAttrs(ctx, slog.LevelWarn, "rate-limiting login attempts from a farm member",
				slog.String("member", node))
		}
		return "", &auth.TooManyLoginsError{RetryAfter: time.Second}
	}

	if known, ok := a.logins.Get(own.credential); ok && slices.Contains(hashes, known.hash) {
		a.verified.Set(own, known)
		return known.hash, nil
	}

	_, password, _ := c.Basic()
	for _, hash := range hashes {
		matches, err := a.compare(ctx, limit, a.hashFor([]byte(hash)), password)
		if err != nil {
			return "", err
		}
		if matches && hash != "" {
			a.logins.Set(own.credential, successfulLogin{hash})
			a.verified.Set(own, successfulLogin{hash})
			return hash, nil
		}
	}

	a.rejected.Set(own, stored)
	return "", errInvalidCredentials
}

// compare reports whether password matches hash. Concurrent comparisons are limited, and each member may run only one
// at a time, so that it cannot starve other members.
func (a *Authority) compare(ctx context.Context, limit *memberLimit, hash []byte, password string) (bool, error) {
	for _, slots := range []chan struct{}{limit.busy, a.checks} {
		select {
		case slots <- struct{}{}:
			defer func() { <-slots }()
		case <-ctx.Done():
			return false, ctx.Err()
		}
	}
	return bcrypt.CompareHashAndPassword(hash, []byte(password)) == nil, nil
}

// hashFor returns the hash to compare a password against. If hash is empty because the user is unknown, it returns the
// hash of the last real user it saw. The comparison then takes the usual time, so timing does not reveal which users
// exist.
func (a *Authority) hashFor(hash []byte) []byte {
	if len(hash) == 0 {
		return *a.sample.Load()
	}
	a.sample.Store(&hash)
	return hash
}

// limitOf returns the member's rate limiter, creating it if necessary. Each call postpones the limiter's expiry.
func (a *Authority) limitOf(node string) *memberLimit {
	var found *memberLimit
	a.members.Update(node, func(old *memberLimit, ok bool) *memberLimit {
		if found = old; !ok {
			found = &memberLimit{rate.NewLimiter(checkRate, checkBurst), make(chan struct{}, 1)}
		}
		return found
	})
	return found
}

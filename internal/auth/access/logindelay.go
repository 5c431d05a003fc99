package access

import (
	"context"
	"net/netip"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// firstLoginDelay is the delay after the first failed login. The delay doubles with each failure, up to
	// maxLoginDelay.
	firstLoginDelay = 250 * time.Millisecond
	maxLoginDelay   = 4 * time.Second
	// maxLoginWait limits how long a login is delayed, so that the registry can still respond in time.
	maxLoginWait = 6 * time.Second
	failureTTL   = 15 * time.Minute
)

// loginDelays slows down password guessing by delaying logins after a failure. Each combination of user and client
// address has its own delay, so an attacker elsewhere cannot lock a user out.
type loginDelays struct {
	failed *lru.Cache[loginSource, failedLogins]
}

type loginSource struct {
	user auth.Key
	from netip.Addr
}

type failedLogins struct {
	count int
	next  time.Time // when the next login may be checked
}

func newLoginDelays(limit int) loginDelays {
	return loginDelays{lru.New[loginSource, failedLogins](limit, failureTTL)}
}

// wait blocks until source may attempt another login. Concurrent attempts are queued, one per delay period. If the wait
// would exceed maxLoginWait, it returns a TooManyLoginsError immediately.
func (l loginDelays) wait(ctx context.Context, source loginSource) error {
	now := time.Now()
	known, ok := l.failed.Get(source)
	if !ok {
		return nil
	}

	wait := time.Duration(0)
	l.failed.Update(source, func(old failedLogins, ok bool) failedLogins {
		if !ok {
			old = known
		}
		wait = max(0, old.next.Sub(now))
		if wait <= maxLoginWait {
			old.next = now.Add(wait + delayAfter(old.count))
		}
		return old
	})
	if wait > maxLoginWait {
		return &auth.TooManyLoginsError{RetryAfter: wait}
	}

	return sleep.For(ctx, wait)
}

// addFailure records a failed login from source, which increases its delay. The count expires after failureTTL
// without a login attempt.
func (l loginDelays) addFailure(source loginSource) {
	now := time.Now()
	l.failed.Update(source, func(old failedLogins, _ bool) failedLogins {
		old.count++
		if next := now.Add(delayAfter(old.count)); next.After(old.next) {
			old.next = next
		}
		return old
	})
}

// delayAfter returns the required delay between login attempts after count failures.
func delayAfter(count int) time.Duration {
	if count < 1 {
		return 0
	}
	return min(maxLoginDelay, firstLoginDelay<<min(count-1, 10))
}

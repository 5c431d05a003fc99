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
	// firstLoginDelay is the delay after the first failed login. It doubles with each further one, up to maxLoginDelay.
	firstLoginDelay = 250 * time.Millisecond
	maxLoginDelay   = 4 * time.Second
	// maxLoginWait is how long a login may be delayed. It leaves the registry server time to respond.
	maxLoginWait = 6 * time.Second
	// failureMemory is how long a failed login delays later ones.
	failureMemory = 15 * time.Minute
)

// loginDelays slows down the guessing of passwords. It delays logins after failed ones of the same user from the same
// address. Logins from other addresses are not delayed, so nobody can lock out a user.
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

// newLoginDelays returns loginDelays that remember the failures of at most limit sources.
func newLoginDelays(limit int) loginDelays {
	return loginDelays{lru.New[loginSource, failedLogins](limit, failureMemory)}
}

// wait blocks until the next login from source may be checked. It reserves that slot, so later logins wait longer. It
// returns at once when there were no recent failures. If the delay would exceed maxLoginWait, it returns a
// TooManyLoginsError at once.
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

// addFailure counts a failed login for source, a user name and an address. Each further failure makes the next login
// wait longer. Failures are forgotten after failureMemory without another one.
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

// delayAfter returns the time between two logins after count failed ones.
func delayAfter(count int) time.Duration {
	if count < 1 {
		return 0
	}
	return min(maxLoginDelay, firstLoginDelay<<min(count-1, 10))
}

package access

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// Keys is the key prefix of all settings that hold users, access rules and login records.
	Keys = "access/"
	// PermissionsKey is the key of the catalog setting that holds the farm's access rules. Without that setting the
	// farm has no access control.
	PermissionsKey = Keys + "rights"
	// UserKeys is the key prefix of the settings that hold Accounts. A user's key is UserKeys plus the user name.
	UserKeys = Keys + "user/"
)

const (
	// loginTTL is how long a successful login is cached, so that its password is not hashed again.
	loginTTL  = 5 * time.Minute
	maxLogins = 4096
	// checkRate (per second) and checkBurst limit the password checks that each member can request. This slows down
	// password guessing by a compromised member.
	checkRate, checkBurst = 1, 60
	// maxMembers is the maximum number of per-member rate limiters.
	maxMembers = 4096
)

// errInvalidCredentials reports a wrong user name or password, without revealing which one was wrong.
var errInvalidCredentials = errors.New("wrong user or password")

// errExpired reports a correct password that is no longer valid.
var errExpired = errors.New("the account has expired")

// ErrUnconfirmed reports that no reachable server has the setting, and that there is no leader to confirm its absence.
var ErrUnconfirmed = errors.New("no reachable server has the requested catalog setting")

// Settings reads and writes the settings of the catalog. All methods fail when no server can be reached.
type Settings interface {
	// Setting returns the value of a setting, or nil if it does not exist. A stale read uses the local replica, which
	// may lack the latest writes. A non-stale read may fail with ErrUnconfirmed.
	Setting(ctx context.Context, key string, stale bool) ([]byte, error)
	// Settings returns a map of all settings whose keys begin with prefix.
	Settings(ctx context.Context, prefix string, stale bool) (map[string][]byte, error)
	// SetSetting writes a setting. It removes the setting when value is nil.
	SetSetting(ctx context.Context, key string, value []byte) error
}

// An Authority checks credentials against the farm's users and access rules. It reads them from the catalog on every
// call, so changes take effect immediately. It runs only on the catalog's servers, because password hashes must not
// reach other nodes.
type Authority struct {
	prefix                string
	settings              Settings
	allowsAnonymousWrites func() bool
	log                   *slog.Logger
	limitLog              *rate.Limiter // throttles warnings about rate-limited members

	isOpen      atomic.Bool                 // set when the leader confirms that there are no access rules
	permissions atomic.Pointer[permissions] // most recently parsed access rules
	secret      *auth.Secret
	logins      *lru.Cache[auth.Key, successfulLogin]
	verified    *lru.Cache[memberCredential, successfulLogin] // verified logins, exempt from the member's rate limit
	rejected    *lru.Cache[memberCredential, []byte]          // wrong passwords, with the account that rejected them
	members     *lru.Cache[string, *memberLimit]              // by node ID
	checks      chan struct{}                                 // semaphore: one slot for each password being hashed
	sample      atomic.Pointer[[]byte]                        // substitute hash for unknown users; see hashFor

	recorded *lru.Cache[string, struct{}] // login records written or attempted recently; see recordLogin

	oldMu sync.Mutex
	old   []string // keys of expired login records; see oldRecords
	oldAt string   // date of the scan that filled old
}

// A successfulLogin is a cache entry for a verified credential. It is valid only while the user's account still
// has the hash.
type successfulLogin struct{ hash string }

type memberCredential struct {
	node       string
	credential auth.Key
}

type memberLimit struct {
	rate *rate.Limiter
	busy chan struct{} // semaphore held while one of the member's passwords is hashed
}

// NewAuthority returns an Authority that reads users and access rules from settings. prefix is the registry name of
// hosted repositories, such as "farm.internal". allowsAnonymousWrites is consulted only while the farm has no access
// rules.
func NewAuthority(prefix string, settings Settings, allowsAnonymousWrites func() bool, log *slog.Logger) *Authority {
	a := &Authority{
		prefix:                prefix,
		settings:              settings,
		allowsAnonymousWrites: allowsAnonymousWrites,
		log:                   log,
		limitLog:              rate.NewLimiter(rate.Every(time.Minute), 1),
		secret:                auth.NewSecret(),
		logins:                lru.New[auth.Key, successfulLogin](maxLogins, loginTTL),
		members:               lru.New[string, *memberLimit](maxMembers, time.Hour),
		// Limit concurrent hashing so that a flood of logins leaves most of the CPU for pulls.
		checks:   make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/4)),
		recorded: lru.New[string, struct{}](maxLogins, 0),
		verified: lru.New[memberCredential, successfulLogin](maxLogins, loginTTL),
		rejected: lru.New[memberCredential, []byte](maxLogins, failureTTL),
	}
	a.sample.Store(&unknownUserHash)
	return a
}

// unknownUserHash is the bcrypt hash of a random password, with the default cost.
var unknownUserHash = []byte("$2a$10$Xq3vTn8sWb5yKd1mRf7uJeL/NiuSDWo6monfgkcub8.e1LdZp/KR6")

// Run polls the catalog until it has determined whether the farm has access rules. Only the leader can confirm that
// there are none. Obtaining that confirmation at startup lets the node keep serving hosted content if quorum is lost
// later.
//
// Run returns nil on success, or if this node is an agent, because agents are not allowed to read the rules. It returns
// ctx.Err() if ctx is done first.
func (a *Authority) Run(ctx context.Context) error {
	for {
		// ErrDenied means that this node is an agent, which gets its Grants from servers instead.
		if _, err := a.currentPermissions(ctx); err == nil || errors.Is(err, oci.ErrDenied) {
			return nil
		}
		if err := sleep.For(ctx, time.Second); err != nil {
			return err
		}
	}
}

// Grant authenticates creds and returns the client's permissions. creds is empty for an anonymous client. node is the
// ID of the member that received the credentials; password checks are rate-limited per member.
//
// Invalid credentials and rate limiting are reported in Grant.Wrong and Grant.RetryAfter rather than as errors. Grant
// may block while it hashes a password or records a successful login in the catalog.
func (a *Authority) Grant(ctx context.Context, node string, creds auth.Credential) (Grant, error) {
	r, err := a.currentPermissions(ctx)
	mayContinue := errors.Is(err, ErrUnconfirmed) && mayBeStale(ctx) // pulls continue without a quorum
	if err != nil && !mayContinue {
		return Grant{}, err
	}
	if r == nil {
		return Grant{Open: true, ReadOnly: !a.allowsAnonymousWrites()}, nil
	}

	g := Grant{}
	if r.tokens != nil {
		g.Realm = r.tokens.service.Realm
		g.Service = r.tokens.service.Service
	}

	if _, isToken := creds.Bearer(); isToken {
		at, _ := ctx.Value(confirmKey{}).(time.Time)
		g.Token, err = r.tokens.check(creds, a.prefix, cmp.Or(at, time.Now()))
	} else if creds != "" {
		var end time.Time
		if g.User, end, err = a.login(ctx, node, creds); !end.IsZero() {
			g.ValidFor = max(time.Nanosecond, time.Until(end))
		}
	}

	if many, ok := errors.AsType[*auth.TooManyLoginsError](err); ok {
		g.RetryAfter = many.RetryAfter
		return g, nil
	}
	g.Expired = errors.Is(err, errExpired)
	if g.Expired || errors.Is(err, errInvalidCredentials) || errors.Is(err, errInvalidToken) {
		g.Wrong = true
		return g, nil
	}
	if err != nil {
		return Grant{}, err
	}

	g.Rules = r.rules.forUser(g.User)
	g.Deploy = r.deploy.patternsFor(g.User)
	return g, nil
}

// currentPermissions returns the farm's access rules, or nil if there are none. It reparses them only after a change.
func (a *Authority) currentPermissions(ctx context.Context) (*permissions, error) {
	raw, err := a.settings.Setting(ctx, PermissionsKey, mayBeStale(ctx))
	if err == nil && len(raw) == 0 && !a.isOpen.Load() {
		// The local replica may be behind after a restart, so the leader must confirm that there are no rules.
		raw, err = a.settings.Setting(ctx, PermissionsKey, false)
	}
	if err == nil {
		a.isOpen.Store(len(raw) == 0)
	}
	if err != nil || len(raw) == 0 {
		return nil, err
	}

	if r := a.permissions.Load(); r != nil && bytes.Equal(r.raw, raw) {
		return r, nil
	}

	r, err := parsePermissions(a.prefix, raw)
	if err != nil {
		return nil, fmt.Errorf("read the farm's access rules: %w", err)
	}

	a.permissions.Store(r)
	return r, nil
}

package adminserver

import (
	"context"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// Backend is the interface through which a Handler accesses the node. Its methods must be safe for concurrent use and
// return promptly when ctx is done. The errors mentioned in their comments, such as ErrNoQuorum, are defined in package
// adminapi.
type Backend interface {
	Farm
	Catalog
	Trust
	Rotator
	Users
	Maintenance
	Images
	Archives
	Backups
	Layers
	Pulls
	Prober

	// FormerBlocks returns the blocks that this node still applies from the farm that it has left.
	FormerBlocks() []imageapi.Block
	// Ready returns nil if the node is ready, or an error that explains why it is not. An agent is ready once it has
	// joined its farm. A server must also be able to use the catalog, and have the hosted blobs assigned to it.
	Ready() error
}

// Farm gives access to the status of this node and of the other members.
type Farm interface {
	// NodeStatus returns the status of this node.
	NodeStatus() adminapi.NodeStatus
	// Members returns all members known to this node, including itself. The result must not be modified.
	Members() []member.Member
	// MissingHosts returns the registered hosts that are not running.
	MissingHosts(ctx context.Context) adminapi.MissingHosts
	// StatusOf queries another member for its status.
	StatusOf(ctx context.Context, memberID string) (adminapi.NodeStatus, error)
	// GatherStatus collects member statuses indirectly, through other members, and returns them by member ID. The
	// caller must use StatusOf for any member that is missing from the result.
	GatherStatus(ctx context.Context, members []member.Member) map[string]adminapi.NodeStatus
	// ReachedBy reports whether another member can reach this node at its advertised peer address.
	ReachedBy(ctx context.Context, memberID string) (bool, error)
	// CatalogStatus returns this node's view of the catalog, without querying other nodes. The Handler fills in
	// Degraded and Advice.
	CatalogStatus() adminapi.CatalogStatus
	// FarmSavings returns the total savings of all members. For members that have no status in s, it uses the last
	// known values.
	FarmSavings(s *adminapi.FarmStatus) adminapi.Savings
	// Pins returns the farm's pins, sorted, followed by this node's former pins. If private is false, it omits the pins
	// of private images and returns the number omitted.
	Pins(ctx context.Context, private bool) (pins []imageapi.Pin, hidden int)
}

// Catalog gives access to the catalog and to the hosted content that it describes.
type Catalog interface {
	// BackUpCatalog writes the whole catalog to w. It may return ErrNoQuorum.
	BackUpCatalog(ctx context.Context, w io.Writer) error
	// RestoreCatalog replaces the farm's catalog with a new one, with this server as its first voter. It may return
	// ErrHasQuorum or ErrBadBackup. The Handler fills in RestoreReport.Catalog.
	RestoreCatalog(ctx context.Context, opts adminapi.Restore) (adminapi.RestoreReport, error)
	// CollectGarbage removes hosted blobs that no manifest refers to, on all members. With dryRun it only reports them.
	// It may return ErrNoQuorum.
	CollectGarbage(ctx context.Context, dryRun bool) (adminapi.GarbageReport, error)
}

// Users manages the users of hosted repositories and their permissions. Its methods may return ErrNoQuorum, or
// ErrNotServer if this node is not allowed to read or change users.
type Users interface {
	// Users returns the names of all users, sorted.
	Users(ctx context.Context) ([]string, error)
	// Accounts describes all users, sorted by name.
	Accounts(ctx context.Context) ([]adminapi.Account, error)
	// UsersThrough returns the names of the users who have logged in through a node in the last 30 days, sorted.
	UsersThrough(ctx context.Context, node string) ([]string, error)
	// SetUsers adds users, or changes their passwords. htpasswd has one line of user:hash per user, as written by
	// `htpasswd -B`. For invalid input it returns ErrInvalid and changes nothing.
	SetUsers(ctx context.Context, htpasswd []byte, opts adminapi.UserOptions) error
	// SetUserExpiry makes an account expire after the given time, or never if that is 0. It fails with ErrUnknownID
	// when there is no such user.
	SetUserExpiry(ctx context.Context, name string, after time.Duration) error
	// RemoveUser removes a user, also from the access policy. It fails with ErrUnknownID when there is no such
	// user.
	RemoveUser(ctx context.Context, name string) error
	// Permissions returns the access policy, or nil if access control is disabled.
	Permissions(ctx context.Context) ([]byte, error)
	// SetPermissions replaces the access policy. A nil document disables access control. It returns ErrInvalid if the
	// document is invalid.
	SetPermissions(ctx context.Context, document []byte) error
}

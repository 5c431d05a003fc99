package adminapi

import (
	"context"
	"errors"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// Backend is the node that a Handler serves. Its methods may be called at the same time, and return soon after ctx is
// done.
type Backend interface {
	Farm
	Membership
	Catalog
	CatalogRepair
	Trust
	Tokens
	Revocations
	TrustedNodes
	Users
	Maintenance
	Images
	Pulls
	Prober

	// Ready returns nil when the node can serve pulls, and otherwise an error that names the reason.
	Ready() error
}

// Farm gives access to the status of this node and of the other members.
type Farm interface {
	// NodeStatus returns the status of this node.
	NodeStatus() NodeStatus
	// Members returns all members that this node knows, including itself.
	Members() []member.Member
	// StatusOf asks another member for its status.
	StatusOf(ctx context.Context, memberID string) (NodeStatus, error)
	// FarmSavings returns the sum of the savings of the members in s, and of members that have answered earlier.
	FarmSavings(s *FarmStatus) Savings
	// Pins returns the farm's pins, sorted. Without private it leaves out those of private images, and counts them in hidden.
	Pins(ctx context.Context, private bool) (pins []imageapi.Pin, hidden int)
}

// Membership lets the node found a farm or leave its farm.
type Membership interface {
	// InitFarm makes this node the first one of a farm, and returns what other nodes need to join it. It fails with
	// ErrFarmExists when this node or a host in join already belongs to a farm with other nodes. The first nodes of
	// the farm become trusted, this one included; trusted is their number, or 0 for the default.
	InitFarm(ctx context.Context, trusted int) (Invitation, error)
	// LeaveFarm removes this node from its farm and restarts it. Without force, it fails with ErrLastCopy when hosted
	// content would be lost, and with ErrRootKey when the farm's root key would be.
	LeaveFarm(ctx context.Context, force bool) error
}

// Catalog gives access to the catalog and to the hosted content that it describes.
type Catalog interface {
	// CatalogStatus returns the state of the catalog as this node knows it, without asking other nodes. The Handler
	// fills in Degraded and Advice.
	CatalogStatus() CatalogStatus
	// BackUpCatalog writes the whole catalog to w. It fails with ErrNoQuorum.
	BackUpCatalog(ctx context.Context, w io.Writer) error
	// CollectGarbage removes hosted blobs that no manifest refers to, on all members. With dryRun it only reports
	// them. It fails with ErrNoQuorum.
	CollectGarbage(ctx context.Context, dryRun bool) (GarbageReport, error)
}

// CatalogRepair replaces a catalog that is lost. Each method creates a new catalog with this node as its first voter.
// Without force, a method fails with ErrHasQuorum while the current catalog works.
type CatalogRepair interface {
	// PrepareRepair gets the newest trust state from other nodes, and creates no catalog. Call it before each other method.
	// It fails with ErrTrustedSilent when a trusted node does not answer, unless lost has its id.
	// It fails with ErrNotTrusted on an ordinary member.
	PrepareRepair(ctx context.Context, lost []string) error
	// RestoreCatalog creates the catalog from a backup. It fails with ErrBadBackup when the backup is damaged.
	RestoreCatalog(ctx context.Context, backup io.Reader, force bool) error
	// RecoverCatalog creates the catalog from the notes that all members store beside hosted manifests. What only one member
	// has is left out, unless the member is trusted or in r.Accept. It fails with ErrUsersUnknown when neither this node nor
	// another one that it reaches has a replica with the farm's users and rights, unless r.WithoutUsers is set.
	RecoverCatalog(ctx context.Context, r Recovery) (RecoveryReport, error)
	// BootstrapCatalog creates the catalog from the replica of this node. It has no force.
	BootstrapCatalog(ctx context.Context) error
}

// A Recovery says how RecoverCatalog may rebuild the catalog.
type Recovery struct {
	Force        bool     // replace a catalog that works
	WithoutUsers bool     // create a catalog without users and rights if they are not known: nobody needs a login then
	Accept       []string // ids of members whose reports count like those of trusted nodes
}

// Trust gives access to the certificates and keys of the farm.
type Trust interface {
	// FarmCA returns the certificates of the farm's CA as PEM. It fails with ErrTrustMode or ErrNoFarm.
	FarmCA() (string, error)
	// RotateGossipKey replaces the key that encrypts gossip. It fails with ErrTrustMode or ErrNoQuorum.
	RotateGossipKey(ctx context.Context) error
	// NewCA makes a CA that is to replace the present one. It returns two lists of CAs, for ReplaceCA. It fails with
	// ErrTrustMode or ErrNoQuorum, and when this node is no trusted voter.
	NewCA(ctx context.Context) ([]pki.CAList, error)
	// ReplaceCA replaces the farm's CA by the one that NewCA has made. lists are those of NewCA, signed with the farm's root
	// key. It fails with ErrTrustMode or ErrNoQuorum, when this node is no trusted voter, and when a signature is wrong.
	ReplaceCA(ctx context.Context, lists []pki.CAList) error
}

// Tokens manages join tokens. Its methods fail with ErrTrustMode when the farm has no tokens, or with ErrNoQuorum.
type Tokens interface {
	// CreateToken creates a join token that expires after ttl and that the given number of nodes can use. If trusted
	// is true, these nodes become trusted.
	CreateToken(ctx context.Context, ttl time.Duration, uses int, trusted bool) (NewToken, error)
	// Tokens returns all tokens that are still valid.
	Tokens(ctx context.Context) ([]TokenInfo, error)
	// RevokeToken makes a token invalid. It fails with ErrUnknownID when there is no such token.
	RevokeToken(ctx context.Context, id string) error
}

// Revocations excludes nodes from the farm. Its methods fail with ErrTrustMode or ErrNoQuorum.
type Revocations interface {
	// RevokeNode excludes a node: members refuse its certificate from now on. It returns what else it has undone. The
	// Handler fills in the TrustStatus.
	RevokeNode(ctx context.Context, id string) (NodeRevocation, error)
	// ReadmitNode lets a revoked node join again, with a new token.
	ReadmitNode(ctx context.Context, id string) error
}

// TrustedNodes decides which nodes have the right to vote.
type TrustedNodes interface {
	// SetTrusted gives a node the right to vote, or takes it away. It fails with ErrUnknownID when the node has never
	// joined, and with ErrTrustMode or ErrNoQuorum.
	SetTrusted(ctx context.Context, id string, trusted bool) error
}

// Users manages the users of hosted repositories and their rights. Its methods fail with ErrNoQuorum, and with ErrNotTrusted when the
// farm does not let this node read or change them.
type Users interface {
	// Users returns the names of all users, sorted.
	Users(ctx context.Context) ([]string, error)
	// UsersThrough returns the names of the users who have logged in through a node in the last 30 days, sorted.
	UsersThrough(ctx context.Context, node string) ([]string, error)
	// SetUsers adds users, or changes their passwords. htpasswd has a line of user:hash for each, as `htpasswd -B` writes them. It
	// fails with ErrInvalid, and then changes nothing.
	SetUsers(ctx context.Context, htpasswd []byte) error
	// RemoveUser removes a user. It fails with ErrUnknownID when there is no such user.
	RemoveUser(ctx context.Context, name string) error
	// Rights returns the document that says what users may do; nil when the farm has no access control.
	Rights(ctx context.Context) ([]byte, error)
	// SetRights replaces that document. Without one, which nil stands for, no login is needed any more. It fails with ErrInvalid.
	SetRights(ctx context.Context, document []byte) error
}

// Errors of a Backend that have an error code of their own in the API.
var (
	// ErrNoQuorum means that too few voters of the catalog can be reached.
	ErrNoQuorum = errors.New("the catalog has no quorum")
	// ErrHasQuorum means that the catalog works, and is therefore not replaced.
	ErrHasQuorum = errors.New("the catalog has a quorum, so it is not replaced")
	// ErrBadBackup means that a backup is damaged, incomplete, or no backup at all.
	ErrBadBackup = errors.New("not a complete backup of a catalog")
	// ErrTrustMode means that the farm's trust mode does not support the request.
	ErrTrustMode = errors.New("not available in this trust mode")
	// ErrNoFarm means that this node has not joined or founded a farm yet.
	ErrNoFarm = errors.New("this node does not belong to a farm yet")
	// ErrFarmExists means that this node cannot found a farm, because there is one that it should join.
	ErrFarmExists = errors.New("there already is a farm")
	// ErrLastCopy means that this node is the last one of its farm, and has hosted content.
	ErrLastCopy = errors.New("this node has the last copy of hosted content")
	// ErrRootKey means that the only copy of the farm's root key may be on this node.
	ErrRootKey = errors.New("the farm's root key is on this host: move it to a safe place")
	// ErrRefused means that the farm or this node is not in the state that a change of trust needs. The text says why.
	ErrRefused = imageapi.ErrRefused
	// ErrUsersUnknown means that a new catalog would lack the users and rights that the farm may have.
	ErrUsersUnknown = errors.New("no reachable node knows the farm's users and rights")
	// ErrTrustedSilent means that a new catalog could undo changes of trust that only unreachable nodes know.
	ErrTrustedSilent = errors.New("trusted nodes do not answer, and may know revocations that this node has missed")
	// ErrNotTrusted means that only a trusted node may do this.
	ErrNotTrusted = imageapi.ErrNotTrusted
	// ErrInvalid means that the data of a request has an error, which the text describes.
	ErrInvalid = imageapi.ErrInvalid
	// ErrUnknownID means that no token, node or user has the given id.
	ErrUnknownID = errors.New("unknown")
)

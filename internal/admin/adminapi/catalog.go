package adminapi

import (
	"cmp"
	"encoding/base64"
	"hash"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
)

// Values of NodeCatalog.State.
const (
	CatalogVoter    = "voter"
	CatalogNonVoter = "non-voter" // a server that has a replica but no vote
	CatalogAgent    = "agent"     // the node has no replica and queries the servers
	CatalogNoQuorum = "no_quorum"
	CatalogLost     = "lost"           // a non-empty catalog once existed, but no server has it now
	CatalogWaiting  = "waiting"        // see NodeCatalog.Problem for the reason
	CatalogFailed   = "replica_failed" // this server's replica cannot start; see NodeCatalog.Problem
)

// DescribeCatalogState returns a human-readable form of a NodeCatalog.State value.
func DescribeCatalogState(state string) string {
	switch state {
	case CatalogNoQuorum:
		return "no quorum"
	case CatalogLost:
		return "catalog lost"
	case CatalogWaiting:
		return "waiting for a catalog"
	case CatalogFailed:
		return "replica failed"
	}
	return state
}

// Usable reports whether the node can use the catalog.
func (c NodeCatalog) Usable() bool {
	return c.State == CatalogVoter || c.State == CatalogNonVoter || c.State == CatalogAgent
}

// CatalogStatus describes the catalog and its voters as seen by one node.
type CatalogStatus struct {
	Document
	Self string `json:"self"` // ID of the responding node
	NodeCatalog
	Term uint64 `json:"term"`
	// FailureTolerance is the number of additional voter failures that the catalog can survive without losing quorum.
	FailureTolerance int         `json:"failure_tolerance"`
	Voters           List[Voter] `json:"voters"`
	// Quorum is the number of voters that must be working. It is used only within the node.
	Quorum int `json:"-"`
	// Degraded reports whether the operator should act, and Advice explains how.
	Degraded bool   `json:"degraded"`
	Advice   string `json:"advice"`
}

// Voter describes a node that keeps a replica of the catalog and votes.
type Voter struct {
	Node       string `json:"node"`
	Name       string `json:"name"`
	Replica    string `json:"replica"` // replica ID; changes when the node loses its data
	Zone       string `json:"zone"`
	Leader     bool   `json:"leader"`
	Alive      bool   `json:"alive"`
	LagEntries int64  `json:"lag_entries"` // number of log entries behind the leader; -1 if unknown
	Problem    string `json:"problem"`     // why the voter cannot write to its disk, or ""
}

// Label returns the voter's name, or its node ID if it has no name.
func (v Voter) Label() string { return cmp.Or(v.Name, v.Node) }

// RestoreReport describes the content of a restored catalog, for the operator's review.
type RestoreReport struct {
	Document
	Source     string       `json:"source"`               // human-readable description of the source
	LastChange time.Time    `json:"last_change,omitzero"` // changes made after this time are lost
	Manifests  int          `json:"manifests"`
	Tags       int          `json:"tags"`
	Users      List[string] `json:"users"`
	Pins       List[string] `json:"pins"` // as name@digest
	Catalog    NodeCatalog  `json:"catalog"`
	// PublicPins lists the Pins whose images were public when they were pinned.
	PublicPins []string `json:"public_pins,omitempty"`
	// Damage describes any corruption in the restored data. Skipped is a lower bound on the number of unreadable log
	// entries.
	Damage  string `json:"damage,omitempty"`
	Skipped uint64 `json:"skipped,omitempty"`
}

// GarbageReport describes what a garbage collection removed, or would remove if it was a dry run.
type GarbageReport struct {
	Document
	DryRun bool `json:"dry_run"`
	// Retention lists the tags and manifests that the hosted.retention policy removed before the collection.
	Retention imageapi.Retention `json:"retention,omitzero"`
	// UnusedLinks is the number of unused repository links (see UnusedRepoLink). RepoLinks lists the first 1000.
	UnusedLinks int                  `json:"unused_links"`
	RepoLinks   List[UnusedRepoLink] `json:"links"`
	Nodes       List[NodeGarbage]    `json:"nodes"` // ordered by id
	// Blobs and Bytes are the totals removed from all nodes. Each replica of a blob is counted separately.
	Blobs int   `json:"blobs"`
	Bytes int64 `json:"bytes"`
	// DeletedBytes is the size of one copy of the data that is kept so that deletions can be undone.
	DeletedBytes int64 `json:"deleted_bytes"`
}

// UnusedRepoLink identifies a blob that belongs to a repository but is not referenced by any of its manifests.
type UnusedRepoLink struct {
	Repository string `json:"repository"`
	Digest     string `json:"digest"`
	Bytes      int64  `json:"bytes"`
}

// NodeGarbage describes what a garbage collection did on one member.
type NodeGarbage struct {
	ID            string `json:"id"`
	Blobs         int    `json:"blobs"`           // removed blobs
	Bytes         int64  `json:"bytes"`           // size of the removed blobs
	InGracePeriod int    `json:"in_grace_period"` // unused blobs that are too new to be removed
	Kept          int    `json:"kept"`            // blobs that are in use
	Error         string `json:"error"`           // why the member could not finish, or ""
}

// Restore holds the options for restoring the catalog. By default, the catalog is restored from the newest replica on
// any reachable server.
type Restore struct {
	Backup      io.Reader // backup to restore, or nil
	PreRotation bool      // restore the catalog saved before the server token changed
	Empty       bool      // start with an empty catalog
	Force       bool      // replace even a working catalog that contains user data
}

// Values of the source parameter of /v1/catalog/restore.
const (
	RestoreNewest      = "newest"
	RestoreBackup      = "backup"
	RestorePreRotation = "pre-rotation"
	RestoreEmpty       = "empty"
)

// DigestTrailer is the HTTP trailer with the checksum of a backup (RFC 9530). A backup without it is incomplete.
const DigestTrailer = "Content-Digest"

// FormatDigest formats a SHA-256 sum as a Content-Digest field value.
func FormatDigest(sum hash.Hash) string {
	return "sha-256=:" + base64.StdEncoding.EncodeToString(sum.Sum(nil)) + ":"
}

package adminapi

import (
	"fmt"
	"strings"

	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

// The states of a node towards the catalog.
const (
	CatalogVoter    = "voter"
	CatalogNonVoter = "non-voter" // the node asks the voters
	CatalogNoQuorum = "no quorum"
	CatalogWaiting  = "waiting for a catalog" // the node has not joined a farm with a catalog yet
	CatalogLost     = "catalog lost"          // hosted content is here, but no member has the catalog
)

// usable reports whether the node can read and write the catalog.
func (c NodeCatalog) usable() bool { return c.State == CatalogVoter || c.State == CatalogNonVoter }

// searching reports whether the node still searches for a member that knows the catalog.
func (c NodeCatalog) searching() bool { return c.State == CatalogWaiting || c.State == CatalogLost }

// CatalogStatus describes the catalog and its voters as one node knows them.
type CatalogStatus struct {
	Document
	Self string `json:"self"` // id of the node
	NodeCatalog
	Term uint64 `json:"term"`
	// Tolerance is the number of further voters that can fail before the catalog has no quorum.
	Tolerance int         `json:"tolerance"`
	Voters    List[Voter] `json:"voters"`
	// Degraded reports whether the operator should act, and Advice says how.
	Degraded bool   `json:"degraded"`
	Advice   string `json:"advice"`
}

// Voter describes a node that keeps a replica of the catalog and votes.
type Voter struct {
	Node    string `json:"node"`
	Replica string `json:"replica"` // id of the replica; the node gets a new one when it loses its data
	Zone    string `json:"zone"`
	Leader  bool   `json:"leader"`
	Alive   bool   `json:"alive"`
	Trails  int64  `json:"trails"`  // number of log entries that it is behind the leader; -1 means unknown
	Problem string `json:"problem"` // why it cannot write the catalog to its disk, or ""
}

// assessed returns s with Degraded and Advice filled in.
func (s CatalogStatus) assessed() CatalogStatus {
	silent, failing := s.silentVoters(), s.failingVoters()
	s.Degraded = !s.usable() || s.Trouble != "" || len(silent)+len(failing) > 0
	s.Advice = s.advice(silent)
	return s
}

// silentVoters returns the node ids of the voters that cannot be reached.
func (s CatalogStatus) silentVoters() []string {
	var silent []string
	for _, v := range s.Voters {
		if !v.Alive {
			silent = append(silent, v.Node)
		}
	}
	return silent
}

// failingVoters returns the node ids of the voters that answer but cannot write the catalog to their disks.
func (s CatalogStatus) failingVoters() []string {
	var failing []string
	for _, v := range s.Voters {
		if v.Alive && v.Problem != "" {
			failing = append(failing, v.Node)
		}
	}
	return failing
}

const (
	withoutCatalog = "Until then pulls continue, but pushes and hosted tags are answered with 503."
	withoutQuorum  = "Until then pushes get 503. Pulls continue, those of hosted tags for the time of hosted.stale_tags."
)

// advice returns a text that tells the operator how to solve the catalog's problem, or "" when there is none. silent
// has the node IDs of the voters that cannot be reached.
func (s CatalogStatus) advice(silent []string) string {
	switch {
	case s.State == CatalogLost:
		return "This node has hosted content, but reaches no member with the catalog that describes it. If p2pctl node ls on " +
			"another host shows a working farm, this node was revoked, removed or cloned: let it join again, and leave the catalog " +
			"alone. Otherwise start the nodes that had the catalog. " +
			"If they never come back, start all other nodes and run one command on one of them: p2pctl catalog " +
			"restore FILE --force restores a backup; p2pctl catalog recover --force rebuilds the tags from the hosted " +
			"manifests. " + withoutCatalog
	case s.State == CatalogWaiting:
		return "This node does not belong to a farm yet. To found one, run p2pctl init on its first node. To join one, run p2pctl " +
			"token create on a member, and put the token into the configuration of this node. " + withoutCatalog
	case s.State == CatalogNoQuorum:
		return s.quorumAdvice(silent)
	case len(silent) > 0:
		return s.voterAdvice(silent)
	}
	if failing := s.failingVoters(); len(failing) > 0 {
		return fmt.Sprintf("The disk of %s takes no writes. The catalog still works, but %s. Repair the disk, or stop p2pd on that host: "+
			"then another node becomes a voter in its place, if there is one.", strings.Join(failing, ", "), s.spare())
	}
	return ""
}

// quorumAdvice returns a text that tells the operator how to get a quorum back. silent has the node IDs of the voters
// that cannot be reached.
func (s CatalogStatus) quorumAdvice(silent []string) string {
	if len(silent) == 0 {
		return "The voters elect a leader, or this node cannot reach them. If this lasts, p2pctl node ls shows which members " +
			"it reaches. " + withoutQuorum
	}
	return fmt.Sprintf("The catalog needs %d of its %d voters, but only %d can be reached. Start p2pd on %s. If they never "+
		"come back, run p2pctl catalog bootstrap --force on the voter that is least behind: the catalog then continues with "+
		"what that voter has. Then run p2pctl node rm for each lost node. %s",
		len(s.Voters)/2+1, len(s.Voters), len(s.Voters)-len(silent), strings.Join(silent, ", "), withoutQuorum)
}

// voterAdvice returns what to do when voters cannot be reached but the catalog still has a quorum.
func (s CatalogStatus) voterAdvice(silent []string) string {
	return fmt.Sprintf("%s cannot be reached. The catalog still works, but %s. Within seconds another node becomes a voter in "+
		"its place, if there is one; otherwise start p2pd on that host.", strings.Join(silent, ", "), s.spare())
}

// spare returns a text that says how many more voters may fail.
func (s CatalogStatus) spare() string {
	if s.Tolerance > 0 {
		return fmt.Sprintf("%d more voters may fail", s.Tolerance)
	}
	return "no other voter may fail"
}

// RecoveryReport describes a catalog that was rebuilt from the hosted manifests.
type RecoveryReport struct {
	Document
	Manifests int `json:"manifests"`
	Tags      int `json:"tags"`
	// Incomplete names manifests, as repository@digest, that were left out because a manifest that they list is missing.
	Incomplete List[string] `json:"incomplete"`
	// Unconfirmed names manifests and tags that were left out because no trusted member and too few others have them.
	Unconfirmed List[UnconfirmedName] `json:"unconfirmed"`

	Asked  int          `json:"asked"`  // number of members that were asked
	Silent List[string] `json:"silent"` // members that did not answer; content that only they have is missing
}

// An UnconfirmedName is a manifest, as repository@digest, or a tag, as repository:tag@digest, and the member that has it.
type UnconfirmedName struct {
	Name string `json:"name"`
	Node string `json:"node"`
}

// GarbageReport describes what a garbage collection removed, or would remove if it was a dry run.
type GarbageReport struct {
	Document
	DryRun bool `json:"dry_run"`
	// Retention says which tags and manifests hosted.retention has removed before.
	Retention imageapi.Retention `json:"retention,omitzero"`
	// Unused is the number of links from a repository to a blob that none of its manifests needs. Links lists the first
	// 1000 of them.
	Unused int               `json:"unused"`
	Links  List[UnusedLink]  `json:"links"`
	Nodes  List[NodeGarbage] `json:"nodes"` // ordered by id
	// Blobs and Bytes are sums over Nodes: a blob with three replicas counts three times. The Handler fills them in.
	Blobs int   `json:"blobs"`
	Bytes int64 `json:"bytes"`
}

// UnusedLink is a link from a repository to a blob that none of its manifests needs.
type UnusedLink struct {
	Repository string `json:"repository"`
	Digest     string `json:"digest"`
	Bytes      int64  `json:"bytes"`
}

// NodeGarbage describes what a garbage collection did on one member.
type NodeGarbage struct {
	ID    string `json:"id"`
	Blobs int    `json:"blobs"` // removed blobs
	Bytes int64  `json:"bytes"` // size of the removed blobs
	Young int    `json:"young"` // unused blobs that are too new to be removed
	Kept  int    `json:"kept"`  // blobs that are in use
	Error string `json:"error"` // the reason why the member removed nothing or not everything, or ""
}

// maxLinks is the largest number of links in a GarbageReport.
const maxLinks = 1000

// summarize sets Blobs and Bytes to the sums over all nodes. It also cuts the list of links to maxLinks entries and
// shortens long error texts.
func (r *GarbageReport) summarize() {
	r.Links = r.Links[:min(len(r.Links), maxLinks)]
	r.Blobs, r.Bytes = 0, 0
	for i := range r.Nodes {
		n := &r.Nodes[i]
		r.Blobs += n.Blobs
		r.Bytes += n.Bytes
		n.Error = truncate(n.Error)
	}
}

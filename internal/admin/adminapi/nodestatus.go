package adminapi

import (
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
)

// NodeStatus describes one node, as the node itself sees it. Counters other than Savings start at zero when the node
// starts.
type NodeStatus struct {
	ID            string    `json:"id"`
	Name          string    `json:"name"`
	Server        bool      `json:"server"`  // false on an agent
	BootID        string    `json:"boot_id"` // changes with every start
	Version       string    `json:"version"`
	Zone          string    `json:"zone"`
	State         string    `json:"state"` // joining, active or draining
	Started       time.Time `json:"started"`
	UptimeSeconds int64     `json:"uptime_seconds"`
	InPod         bool      `json:"in_pod,omitempty"` // the node runs in Kubernetes
	// UnrestrictedPlacement reports whether this server's pod can be scheduled on any Kubernetes node.
	UnrestrictedPlacement bool `json:"unrestricted_placement,omitempty"`
	// ClockOffset is the number of seconds by which this node's clock is ahead of the querying node's clock. It is 0
	// when a node reports on itself.
	ClockOffset float64   `json:"clock_offset_seconds"`
	Addresses   Addresses `json:"addresses"`

	Trust    NodeTrust `json:"trust"`
	Ring     Ring      `json:"ring"`
	Store    Store     `json:"store"`
	Served   Served    `json:"served"`
	Upstream Upstream  `json:"upstream"`
	Peers    Peers     `json:"peers"`
	Swarms   Swarms    `json:"swarms"`
	Savings  Savings   `json:"savings"`
	// LastEngineRequest is when an engine last requested a manifest or blob, or zero if none ever has. It survives
	// restarts.
	LastEngineRequest time.Time             `json:"last_engine_request,omitzero"`
	Engine            imageapi.EngineStatus `json:"engine,omitzero"`
	// Coverage describes which pulls the host's engines are set up to send to the node. Its keys are "docker",
	// "containerd", "podman" and "crio".
	Coverage map[string]imageapi.Coverage `json:"coverage,omitempty"`
	// SeesNoEngine reports whether the node found no engine's files. It is false for server pods and in the demo.
	SeesNoEngine bool `json:"sees_no_engine,omitempty"`
	// BypassedRegistries holds the registries that the operator has listed, but that an engine pulls from directly even
	// though it otherwise uses the farm.
	BypassedRegistries []string `json:"bypassed_registries,omitempty"`
	// OverrideProblem describes the blocks and redirects in registries.conf that Pullonce's settings override, and how
	// to restore them. It is empty if there are none.
	OverrideProblem string `json:"override_problem,omitempty"`
	// ProxyProblem explains why Docker is not using this host's registry proxy. It is empty if the proxy works or is
	// not set up.
	ProxyProblem string `json:"proxy_problem,omitempty"`
	// CertificateProblem describes a registry certificate that no longer matches the engine's hosts.toml files, and how
	// to correct it. It is empty if there is none.
	CertificateProblem string `json:"certificate_problem,omitempty"`
	// SetupProblem and SetupNotice explain why p2pctl setup must run again on the host, or are empty. A
	// SetupProblem makes pulls fail, or can expose a password.
	SetupProblem string `json:"setup_problem,omitempty"`
	SetupNotice  string `json:"setup_notice,omitempty"`
	// NoUDP reports whether the node receives no UDP gossip even though it has discovered other members.
	NoUDP bool `json:"no_udp,omitempty"`
	// PinCount is the number of pins known to the node. NextPinExpiry identifies the next pin to expire, or is zero if
	// no pin expires.
	PinCount           int                          `json:"pin_count,omitempty"`
	NextPinExpiry      imageapi.PinExpiry           `json:"next_pin_expiry,omitzero"`
	ImagesWithoutSpace []imageapi.ImageWithoutSpace `json:"images_without_space,omitempty"`
	// RetentionDoubts lists the reasons why retention may have removed tags by mistake. Only servers report them.
	RetentionDoubts []imageapi.Doubt `json:"retention_doubts,omitempty"`

	Catalog *NodeCatalog `json:"catalog,omitempty"` // nil when the node uses no catalog
	Hosted  *Hosted      `json:"hosted,omitempty"`

	// Drain is the node's drain progress, or nil while the node is in service.
	Drain *Drain `json:"drain,omitempty"`
	// RingDisagreements lists the peers whose ring persistently differs from this node's.
	RingDisagreements List[string] `json:"ring_disagreements"`
	// Alarms describes problems that the operator should fix. It includes Store.Alarm, if that is set.
	Alarms List[string] `json:"alarms"`
	// WarningsSince maps each kind of active warning to its start time, accurate to a minute.
	WarningsSince map[string]time.Time `json:"warnings_since,omitempty"`
}

// Addresses are the addresses that a node listens on, as host:port. An address is "" when the node has no such
// listener.
type Addresses struct {
	Registry   List[string] `json:"registry"`
	Peer       string       `json:"peer"`
	Gossip     string       `json:"gossip"`
	Admin      string       `json:"admin"`
	Containers string       `json:"containers,omitempty"`
	// LoopbackTLS reports whether the node can serve the certificate that p2pctl setup creates for its own names.
	LoopbackTLS bool `json:"loopback_tls,omitempty"`
	// Seeds is the value of the join setting at startup.
	Seeds []string `json:"seeds,omitempty"`
}

// Ring describes the hash ring that a node uses. Nodes with the same member list have the same Hash.
type Ring struct {
	Hash            string `json:"hash"`  // 16 hex digits
	Epoch           uint64 `json:"epoch"` // number of changes since the node started
	Partitions      int    `json:"partitions"`
	OwnedPartitions int    `json:"owned_partitions"`
}

// Store describes the cached content in a node's blob store. Pushed content is described by Hosted.
type Store struct {
	Blobs        int    `json:"blobs"`          // complete blobs
	Bytes        int64  `json:"bytes"`          // size of the complete blobs
	PartialBytes int64  `json:"partial_bytes"`  // verified bytes of incomplete blobs
	MaxBytes     int64  `json:"max_bytes"`      // size limit of the cache; 0 means no limit
	FreeBytes    int64  `json:"free_bytes"`     // free space of the file system; -1 means unknown
	Alarm        string `json:"alarm"`          // why new blobs are not cached, or ""
	DiskBytes    int64  `json:"disk_bytes"`     // size of the file system; 0 means unknown
	MinFreeBytes int64  `json:"min_free_bytes"` // cache.min_free
	BudgetBytes  int64  `json:"budget_bytes"`   // effective cache limit, given the current free space
	// OversizeBytes is the size of the last layer that was too large for the cache, or 0 if there was none in the past
	// day.
	OversizeBytes int64 `json:"oversize_bytes,omitempty"`
}

// IsLow reports whether free disk space is below cache.min_free.
func (s Store) IsLow() bool {
	return s.DiskBytes > 0 && s.FreeBytes >= 0 && s.FreeBytes < s.MinFreeBytes
}

// LacksHostedSpace reports whether the node is a server whose disk is too full for pushes.
func (n *NodeStatus) LacksHostedSpace() bool { return n.Hosted != nil && n.Hosted.NoSpace }

// IsFull reports whether the disk is too full to store new blobs.
func (s Store) IsFull() bool { return s.IsLow() && (s.Alarm != "" || s.BudgetBytes == 0) }

// Served holds statistics about the content served to clients, broken down by source.
type Served struct {
	Disk     Source  `json:"disk"`
	Peer     Source  `json:"peer"`
	Upstream Source  `json:"upstream"`
	HitRatio float64 `json:"hit_ratio"` // set by the server; see WithHitRatio
}

// Source counts the bytes and requests served from one source.
type Source struct {
	Bytes    int64 `json:"bytes"`
	Requests int64 `json:"requests"`
}

// Bytes returns the total over all sources.
func (s Served) Bytes() int64 { return s.Disk.Bytes + s.Peer.Bytes + s.Upstream.Bytes }

// WithHitRatio returns a copy of s with HitRatio set to the fraction of bytes that were served from disk or from peers.
// The ratio is 0 if nothing was served.
func (s Served) WithHitRatio() Served {
	s.HitRatio = 0
	if all := s.Bytes(); all > 0 {
		s.HitRatio = float64(s.Disk.Bytes+s.Peer.Bytes) / float64(all)
	}
	return s
}

// Upstream holds a node's statistics and settings for all upstreams.
type Upstream struct {
	BytesReceived int64                    `json:"bytes_received"`
	Requests      int64                    `json:"requests"`
	Upstreams     map[string]UpstreamStats `json:"upstreams"`           // by name, such as docker.io
	NoEgress      bool                     `json:"no_egress,omitempty"` // the node has no access to the upstreams
	// Builtin lists the upstreams that the node mirrors by default. They appear in Upstreams after their first request.
	Builtin []string `json:"builtin,omitempty"`
	// Aliases maps an upstream's name to the host in its "url" setting, if the two differ. For example, own.example may
	// map to 10.0.0.5:5000. Well-known registries are omitted.
	Aliases map[string]string `json:"aliases,omitempty"`
	// ExplicitURL lists the upstreams that have an explicit "url" setting.
	ExplicitURL []string `json:"explicit_url,omitempty"`
	// Unmirrored lists registries that engines requested in the last day but that the node does not mirror. The list
	// may be incomplete.
	Unmirrored []string `json:"unmirrored,omitempty"`
	// DeniedPrivatePulls is the number of recent private image pulls that the node rejected for lack of valid
	// credentials.
	DeniedPrivatePulls int `json:"denied_private_pulls,omitempty"`
	// BypassedPins is the number of pinned tags for which an engine on the host has recently left an authentication
	// challenge unanswered.
	BypassedPins int `json:"bypassed_pins,omitempty"`
}

// UpstreamStats describes a node's connection to one upstream.
type UpstreamStats struct {
	BytesReceived int64 `json:"bytes_received"`
	Requests      int64 `json:"requests"`
	RateLimit     int64 `json:"rate_limit"`     // number of pulls that the upstream allows; -1 means unknown
	RateRemaining int64 `json:"rate_remaining"` // number of pulls left; -1 means unknown
	// Problem describes why recent requests failed. It is empty if the upstream is working.
	Problem string `json:"problem,omitempty"`
	// Responses counts the requests that got a response, with any status.
	Responses int64 `json:"responses,omitempty"`
	// Cause classifies Problem. It is one of the Cause constants, or empty if unknown.
	Cause string `json:"cause,omitempty"`
	// Repeated reports whether Problem is recurring rather than isolated.
	Repeated bool `json:"repeated,omitempty"`
	// LoginProblem explains why the farm's credentials for this upstream do not work.
	LoginProblem string `json:"login_problem,omitempty"`
}

// Values of UpstreamStats.Cause.
const (
	CauseConnection  = "connection"  // the connection fails or times out
	CauseCertificate = "certificate" // the node does not trust a certificate
	CauseAddress     = "address"     // the upstream rejects all of the node's requests with status 403
	CauseOutage      = "outage"      // the upstream responds with errors
	CauseRateLimit   = "rate_limit"  // the upstream responds with status 429
)

// Peers holds statistics about a node's transfers to and from other nodes.
type Peers struct {
	BytesSent      int64 `json:"bytes_sent"`
	BytesReceived  int64 `json:"bytes_received"`
	PiecesSent     int64 `json:"pieces_sent"`
	PiecesReceived int64 `json:"pieces_received"`
	Duplicates     int64 `json:"duplicates"` // pieces that arrived twice
	Mismatches     int64 `json:"mismatches"` // pieces that did not match the piece list

	// UnencryptedNodes is the number of nodes that have disabled peer.encrypt_layers.
	UnencryptedNodes int `json:"unencrypted_nodes,omitempty"`
}

// Swarms counts the swarms that a node takes part in.
type Swarms struct {
	Active   int `json:"active"`
	Fetching int `json:"fetching"` // swarms whose blob this node is still downloading
}

// NodeTrust describes a node's role and its view of the farm's CA and revocations.
type NodeTrust struct {
	Server bool   `json:"server"`   // false for an agent
	CA     string `json:"ca"`       // farm CA fingerprint; "" until the node has a token
	Token  string `json:"token_id"` // ID of the agent token used to obtain the node's certificate
	// Waiting explains why the node has no certificate yet; "" when it has one.
	Waiting       string       `json:"waiting,omitempty"`
	Revoked       List[string] `json:"revoked"`        // ids of revoked nodes, sorted
	RevokedTokens List[string] `json:"revoked_tokens"` // IDs of revoked agent tokens, sorted
	// CanRotate is true if the node's release accepts successor tokens. Such a release also lets accounts expire.
	CanRotate bool `json:"can_rotate,omitempty"`
	// Rotation is set while the node also accepts the CA that preceded CA.
	Rotation *NodeRotation `json:"rotation,omitempty"`
}

// NodeRotation describes a token rotation that is open on a node.
type NodeRotation struct {
	Opened         time.Time `json:"opened"`          // when the node received its successor token
	HasCertificate bool      `json:"has_certificate"` // the node has a certificate from the new CA
}

// NodeCatalog describes the catalog as seen by one node.
type NodeCatalog struct {
	State   string `json:"state"`   // one of the Catalog states, such as CatalogVoter
	ID      string `json:"id"`      // catalog ID; "" if unknown
	Leader  string `json:"leader"`  // leader's node ID; "" if unknown
	Commit  uint64 `json:"commit"`  // index of the last log entry replicated to a majority of voters
	Applied uint64 `json:"applied"` // index of the last log entry that this node has applied
	Problem string `json:"problem"` // a problem that the operator should look into, or ""
}

// Hosted describes the hosted content of a node, or of all members together.
type Hosted struct {
	Prefix               string `json:"prefix"` // first element of the repository names that clients can push to
	Blobs                int    `json:"blobs"`
	Bytes                int64  `json:"bytes"`
	UnderreplicatedBlobs int    `json:"underreplicated_blobs"` // farm-wide; includes AtRiskBlobs and Lost
	AtRiskBlobs          int    `json:"at_risk_blobs"`         // farm-wide; lost if one more server fails
	Lost                 int    `json:"lost"`                  // blobs in the farm with no replica on a live server
	Repairing            int    `json:"repairing"`             // replicas waiting to be fetched
	// AnonymouslyWritable reports whether the farm has hosted content but no users, so that any client can modify the
	// content.
	AnonymouslyWritable bool `json:"anonymously_writable"`
	// ExpiringAccounts is the number of accounts that are in use and expire within three days. Only servers report it.
	ExpiringAccounts int `json:"expiring_accounts,omitempty"`
	// NoSpace reports whether this server rejects pushes because its free disk space would be below hosted.min_free
	// even with an empty cache and no deleted images.
	NoSpace bool `json:"no_space,omitempty"`
	Uploads int  `json:"uploads"` // uploads in progress
	Copies  int  `json:"copies"`  // the number of replicas that each blob should have

	Backup *Backup `json:"backup,omitempty"` // nil on an agent
}

// NodeResponse is the response from /v1/node.
type NodeResponse struct {
	Document
	NodeStatus
}

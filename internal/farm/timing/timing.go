// Package timing defines the pull path durations that depend on each other or on container engine limits. Start with
// the external limits, from which many of the constants are derived. Durations used by only one package are defined
// there, and upstream timeouts are configurable.
//
// A timeout may add a source, but never cancels work on a live peer (ADR 39).
package timing

import "time"

// Limits imposed by other programs.
const (
	// engineHeaders is containerd's response header timeout, which also applies within Docker.
	engineHeaders = 30 * time.Second
	// dockerPing is how long Docker's classic store waits for GET /v2/ before it gives up a pull.
	dockerPing = 15 * time.Second
	// DockerDial is how long dockerd waits for a new connection.
	DockerDial = 30 * time.Second
	// nameLookup is how long a resolver waits for an unresponsive name server.
	nameLookup = 5 * time.Second
)

// Timeouts for client requests. Each must expire before the engine's own timeout.
const (
	// JoinWait is how long a request waits for a node that has just started to find its farm.
	JoinWait = engineHeaders - 10*time.Second
	// FirstPlanWait is how long tag requests wait for a node to receive the farm's pins for the first time. Clients
	// wait 10 s for the first byte.
	FirstPlanWait = 6 * time.Second
	// FirstPieceWait is the maximum time that response headers are held back while waiting for the first piece of a
	// blob whose size is known.
	FirstPieceWait = engineHeaders / 3
	// StaleWait is how long to wait for the upstream before serving a stale response. If none is cached, the wait
	// continues.
	StaleWait = 2*nameLookup + 2*time.Second
	// DirectRequestWait is how long a node waits for a direct upstream request before serving a tag's last known
	// digest.
	DirectRequestWait = 3 * time.Second
	// ReferrersWait is how long a client waits for a referrers list. It exceeds StaleWait, so that a cached list takes
	// precedence over an empty one.
	ReferrersWait = StaleWait + 2*time.Second
	// ProxyNodeWait is how long Docker's proxy waits for the node's response before it goes to the registry.
	ProxyNodeWait = engineHeaders - 10*time.Second
	// ProxyPingWait is how long the proxy waits for the registry's /v2/ endpoint. Docker continues after an error
	// status, and can then pull cached content from the node.
	ProxyPingWait = dockerPing - 3*time.Second
)

// How long to wait for an upstream.
const (
	// UpstreamDial is the connection timeout. It allows for two unresponsive name servers.
	UpstreamDial = 3 * nameLookup
	// Prefetch is the timeout for prefetching a layer that no client has requested. It also limits how long a download
	// is retried after status 429, because any prefetches blocking the download will have finished by then.
	Prefetch = 3 * time.Minute
)

// How long to wait for a peer.
const (
	// MinHedgeDelay is how long a peer may take to respond to a ping before another source is added. It is far above a
	// round trip in a datacenter, and short enough that a frozen owner costs a pull only seconds.
	MinHedgeDelay = time.Second
	// MaxHedgeDelay caps the ping wait, which grows from MinHedgeDelay on busy hosts.
	MaxHedgeDelay = engineHeaders / 2
	// Connect bounds a TCP connect. The peer's kernel completes it, so it need not grow with the peer's load.
	Connect = 5 * time.Second
	// IdleTimeout is the timeout for handshakes and connections that receive no data, including keepalives. It also
	// limits the wait for a peer that responds but reports no progress. No functioning host pauses this long.
	IdleTimeout = 30 * time.Second
	// VerificationWait is how long pieces from an interrupted download are withheld from clients, pending verification
	// by the digest or another node. Corrupt pieces would fail each client's response, but engines time out if no data
	// arrives.
	VerificationWait = 15 * time.Second
	// StallTimeout is how long a client's request may go without progress before the node fails it, because engines do
	// not fail over from a hung mirror. It is a safety net: a search normally exhausts its sources sooner.
	StallTimeout = 2 * time.Minute
)

// Intervals for periodic work.
const (
	// Tick is the period of the one timer that supervises all swarms of a node. It gives four samples within
	// MinHedgeDelay.
	Tick = 250 * time.Millisecond
	// Heartbeat is how often a node reports progress to waiting peers. It allows several reports within IdleTimeout.
	Heartbeat = 5 * time.Second
)

// How long a swarm outlives its users.
const (
	// Linger is how long a fetch continues after its last client disconnects, to give the engine time to retry.
	Linger = 20 * time.Second
	// SeedTime is how long a finished swarm stays open for nodes that start a moment later. Afterwards they reopen it.
	SeedTime = 2 * time.Second
)

// Lifetimes of cached state.
const (
	// HintTTL is how long to cache volatile facts, such as an unreachable peer, a claimed blob or a lack of space. It
	// roughly matches gossip's propagation time.
	HintTTL = 10 * time.Second
	// Settle is how long an owner expects announcements after the ring has changed. It is one full exchange of gossip.
	Settle = 30 * time.Second
	// TrialBackoff is the backoff after a trial (a speculative upstream download) that was not faster. It limits the
	// cost of trials on a slow LAN.
	TrialBackoff = 5 * time.Minute
	// BanDuration is how long a node that sent a corrupt blob or manifest is excluded as a source for it. It exceeds
	// every engine's retry period.
	BanDuration = 10 * time.Minute
)

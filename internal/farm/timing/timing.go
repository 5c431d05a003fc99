// Package timing defines the interdependent timeouts and intervals for image pulls. Many are derived from container
// engine limits, which are listed first. Durations that only one package uses are defined in that package.
//
// When a live peer is slow, a timeout may cause the node to try an additional source, but never cancels the work in
// progress (ADR 39).
package timing

import "time"

// Limits imposed by other programs.
const (
	// engineHeaders is containerd's response header timeout, which also applies within Docker.
	engineHeaders = 30 * time.Second
	// dockerPing is how long Docker's classic image store waits for GET /v2/ before it fails a pull.
	dockerPing = 15 * time.Second
	// DockerDial is how long dockerd waits for a new connection.
	DockerDial = 30 * time.Second
	// nameLookup is how long a resolver waits for an unresponsive name server.
	nameLookup = 5 * time.Second
)

// Timeouts for client requests. Each must expire before the engine's own timeout.
const (
	// JoinWait is how long a newly started node holds a request while it joins its farm.
	JoinWait = engineHeaders - 10*time.Second
	// FirstPlanWait is how long a new node delays tag requests until it has received the farm's pins. It must be
	// shorter than the clients' 10 s timeout for the first byte.
	FirstPlanWait = 6 * time.Second
	// FirstPieceWait is how long a node waits for a blob's first piece. After that, it sends the response headers as
	// soon as the blob's size is known.
	FirstPieceWait = engineHeaders / 3
	// StaleWait is how long to wait for the upstream before serving a stale response. If none is cached, the wait
	// continues.
	StaleWait = 2*nameLookup + 2*time.Second
	// DirectRequestWait is the timeout for resolving a tag directly at the upstream. After it expires, the node serves
	// the tag's last known digest.
	DirectRequestWait = 3 * time.Second
	// ReferrersWait is how long a node waits for a referrers list before returning an empty list. It exceeds StaleWait,
	// so that a stale list is served first.
	ReferrersWait = StaleWait + 2*time.Second
	// ProxyNodeWait is how long the Docker proxy waits for the node to respond before falling back to the registry.
	ProxyNodeWait = engineHeaders - 10*time.Second
	// ProxyPingWait is how long the Docker proxy waits for the registry's /v2/ endpoint before returning an error
	// status. It is shorter than dockerPing because Docker aborts the pull on a timeout. After an error status, Docker
	// continues and can still pull cached content.
	ProxyPingWait = dockerPing - 3*time.Second
)

// Timeouts for upstreams.
const (
	// UpstreamDial is the connection timeout. It allows for two unresponsive name servers.
	UpstreamDial = 3 * nameLookup
	// Prefetch is the timeout for prefetching a layer that no client has requested. It also limits how long a download
	// is retried after HTTP 429, so that any prefetches that caused the throttling end before the download gives up.
	Prefetch = 3 * time.Minute
)

// Timeouts for peers.
const (
	// MinHedgeDelay is the minimum time to wait for a peer's ping response before adding another source. It is much
	// longer than a datacenter round trip, but short enough that a hung owner delays a pull by only a few seconds.
	MinHedgeDelay = time.Second
	// MaxHedgeDelay is the upper limit for the hedge delay, which grows from MinHedgeDelay on busy hosts.
	MaxHedgeDelay = engineHeaders / 2
	// Connect is the TCP connect timeout. Unlike the hedge delay, it does not grow under load, because even a busy
	// peer's kernel accepts connections promptly.
	Connect = 5 * time.Second
	// IdleTimeout limits how long a handshake may take, and how long a connection may go without receiving any data,
	// including keepalives. It also limits the wait for a peer that responds but makes no progress. A healthy host
	// never pauses this long.
	IdleTimeout = 30 * time.Second
	// VerificationWait limits how long a node delays serving pieces left on disk by an interrupted download. The node
	// uses this time to verify the pieces, because corrupt data would fail every client's pull. The delay must be
	// shorter than the engines' timeouts.
	VerificationWait = 15 * time.Second
	// StallTimeout is how long a client's request may make no progress before the node fails it. Engines do not fail
	// over from a hung mirror, so the node must return an error. This is a last resort: the node normally runs out of
	// sources sooner.
	StallTimeout = 2 * time.Minute
)

// Intervals for periodic work.
const (
	// Tick is how often a node checks all of its swarms. It allows four checks within MinHedgeDelay.
	Tick = 250 * time.Millisecond
	// Heartbeat is how often a node reports progress to waiting peers. It allows several reports within IdleTimeout.
	Heartbeat = 5 * time.Second
)

// Grace periods that keep a swarm open after its last use.
const (
	// Linger is how long a fetch continues after its last client disconnects, to give the engine time to retry.
	Linger = 20 * time.Second
	// SeedTime is how long a swarm stays open after its download finishes, so that late nodes can still join.
	SeedTime = 2 * time.Second
)

// Lifetimes of cached state.
const (
	// HintTTL is how long to cache short-lived state, such as a peer being unreachable or out of space. It roughly
	// matches gossip's propagation time.
	HintTTL = 10 * time.Second
	// Settle is how long an owner waits for members to announce their blobs after the ring changes. It allows for one
	// full gossip exchange.
	Settle = 30 * time.Second
	// TrialBackoff is how long to wait before another trial (a speculative upstream download) if the last trial was no
	// faster than the peers. It limits the cost of trials on a slow LAN.
	TrialBackoff = 5 * time.Minute
	// BanDuration is how long a node is excluded as a source for a blob or manifest after it sends a corrupt copy. It
	// exceeds every engine's retry period.
	BanDuration = 10 * time.Minute
)

// Package timing holds those durations of the pull path that depend on each other or on an engine's limits, each with
// its reason. A duration that matters to only one package stays there, and the upstream's timeouts are settings.
//
// One rule governs them: a timeout may add a source, but never cancels work at a peer that is alive (ADR 39).
package timing

import "time"

// Limits of other programs.
const (
	// engineHeaders is how long containerd, also inside Docker, waits for the headers of a response.
	engineHeaders = 30 * time.Second
	// dockerPing is how long Docker's classic store waits for GET /v2/ before it gives up a pull.
	dockerPing = 15 * time.Second
	// DockerDial is how long dockerd waits for a new connection.
	DockerDial = 30 * time.Second
	// nameLookup is how long a resolver waits for a silent name server.
	nameLookup = 5 * time.Second
)

// How long a client's request waits. Each wait must end before the engine gives up.
const (
	// JoinWait is how long a request waits for a node that has just started to find its farm.
	JoinWait = engineHeaders - 10*time.Second
	// FirstPlanWait is how long requests for tags wait on a node that has never had the farm's pins. Clients wait 10 s
	// for the first byte.
	FirstPlanWait = 6 * time.Second
	// FirstPieceWait is how long the headers of a blob with a known size wait for its first piece.
	FirstPieceWait = engineHeaders / 3
	// StaleWait is how long a client waits for the upstream before it gets the last known answer. If there is none, it
	// keeps waiting.
	StaleWait = 2*nameLookup + 2*time.Second
	// OwnRequestWait is how long a node asks the upstream itself before it serves the last known digest of a tag.
	OwnRequestWait = 3 * time.Second
	// ReferrersWait is how long a client waits for a list of referrers. It exceeds StaleWait, so that a list that the
	// farm knows takes precedence over an empty one.
	ReferrersWait = StaleWait + 2*time.Second
	// ProxyNodeWait is how long Docker's proxy waits for the node's response before it goes to the registry.
	ProxyNodeWait = engineHeaders - 10*time.Second
	// ProxyPingWait is how long the proxy waits for the registry's /v2/. After an error status Docker goes on, and then
	// gets from the node what the farm has.
	ProxyPingWait = dockerPing - 3*time.Second
)

// How long to wait for an upstream.
const (
	// UpstreamDial bounds a new connection, and allows for two silent name servers.
	UpstreamDial = 3 * nameLookup
	// Prefetch ends the prefetch of a layer that no client has requested. A download is retried after status 429 for as
	// long, because all prefetches that it waits for have ended by then.
	Prefetch = 3 * time.Minute
)

// How long to wait for a peer.
const (
	// MinPatience is how long a peer may take to respond to a ping before another source is added. It is far above a
	// round trip in a datacenter, and short enough that a frozen owner costs a pull only seconds.
	MinPatience = time.Second
	// MaxPatience bounds that wait, which grows on busy hosts.
	MaxPatience = engineHeaders / 2
	// Connect bounds a TCP connect. The peer's kernel completes it, so it need not grow with the peer's load.
	Connect = 5 * time.Second
	// Silence ends a handshake or a connection on which nothing arrives, keepalives included. It also ends the wait for
	// a peer that responds but reports no progress. No host that still does useful work pauses for that long.
	Silence = 30 * time.Second
	// Unproven is how long the pieces of an interrupted download are kept from clients, in the hope that the digest or
	// another node proves them first. Wrong ones would cost each client its response, but engines give up on silence.
	Unproven = 15 * time.Second
	// GiveUp ends a client's wait without any progress, because no engine fails over from a mirror that hangs. It is a
	// safety net: a search runs through its sources sooner.
	GiveUp = 2 * time.Minute
)

// Periods.
const (
	// Tick is the period of the one timer that supervises all swarms of a node. It gives four samples within
	// MinPatience.
	Tick = 250 * time.Millisecond
	// Heartbeat is how often a node reports its progress to the nodes that wait for it. Several fit into Silence.
	Heartbeat = 5 * time.Second
)

// How long a swarm outlives its users.
const (
	// Linger is how long a fetch continues after its last client has left. It covers the retry of an engine.
	Linger = 20 * time.Second
	// ServeFor is how long a finished swarm stays open for nodes that start a moment later. Afterwards they reopen it.
	ServeFor = 2 * time.Second
)

// How long a node remembers something.
const (
	// Remember applies to what may change at any moment: a peer is unreachable, a node has claimed a blob, a blob does
	// not fit. Gossip needs about as long to tell everybody.
	Remember = 10 * time.Second
	// Settle is how long an owner expects announcements after the ring has changed. It is one full exchange of gossip.
	Settle = 30 * time.Second
	// TrialPause is how long a node starts no trial of the upstream after one that was not faster. It bounds their cost
	// on a slow LAN.
	TrialPause = 5 * time.Minute
	// Distrust is how long a node that has sent a wrong blob or manifest is skipped as a source of it. It outlasts the
	// retries of all engines.
	Distrust = 10 * time.Minute
)

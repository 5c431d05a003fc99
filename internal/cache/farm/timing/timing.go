// Package timing holds the timeouts and periods of the pull path, each with its reason.
//
// One rule governs them: a timeout may add a source, but never cancels work at a peer that is alive (ADR 39). The
// upstream's timeouts are settings, and the constants that only tune a scheduler stay with that scheduler.
package timing

import "time"

// How long to wait for a peer.
const (
	// MinPatience is how long a peer may take to respond to a ping before another source is added. It is far above a
	// round trip in a datacenter, and short enough that a frozen owner costs a pull only seconds.
	MinPatience = time.Second
	// MaxPatience bounds that wait, which grows on busy hosts. containerd waits twice as long for a response's headers.
	MaxPatience = 15 * time.Second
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

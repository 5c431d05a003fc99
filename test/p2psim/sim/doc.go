// Package sim simulates a farm of hosts that pull one blob at the same time. It uses the same piece scheduler as a node
// (package swarm) and compares the times with the fluid bound of peer-to-peer distribution (Kumar and Ross 2006).
//
// It is a discrete-event simulation. Each host has an uplink and a downlink of the same rate. A piece is sent in
// packets. An uplink serves its flows round-robin; each flow may have a window of unacknowledged packets. A downlink
// receives packets in the order of arrival, so flows share a network link roughly as TCP connections do. A message
// takes half a round trip, and then some time on a core of the receiver. The upstream is one more uplink.
//
// Lost messages follow TCP. A lost message arrives after the retransmission timeout (200 ms), or one and a half round
// trips after the next message on the same connection, because its acknowledgement reveals the loss. Later messages on
// that connection wait. A packet lost within a piece costs one round trip, since many packets follow it.
//
// Start with Run, which takes a Config and returns a Result. The result is deterministic for a given Config, including
// its Seed.
package sim

// Package sim is a discrete-event simulation of a farm in which all hosts pull the same blob. It runs the real piece
// scheduler (package swarm) and compares pull times with the theoretical minimum, the fluid bound of Kumar and Ross
// (2006).
//
// Each host has an uplink and a downlink of the same rate, and the upstream is modelled as an additional uplink. A
// piece transfer, or flow, is a sequence of packets limited by a window. Uplinks serve flows round-robin and downlinks
// receive packets in arrival order, so flows share a link roughly as TCP connections do. A control message takes half a
// round trip, plus CPU time at the receiver.
//
// Loss is modelled on TCP. A lost message is delayed by the retransmission timeout (200 ms by default) and blocks later
// messages on its connection. If another message is sent in the meantime, its acknowledgement reveals the loss, and
// both arrive 1.5 round trips later. Losing a packet within a piece costs only one round trip, because many packets
// follow it.
//
// Start with Run, which takes a Config and returns a Result. The result is deterministic for a given Config, including
// its Seed.
package sim

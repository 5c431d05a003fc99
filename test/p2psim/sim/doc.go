// Package sim is a discrete-event simulation of a farm in which all hosts pull the same blob. It runs the real piece
// scheduler (package swarm) and compares pull times with the theoretical minimum, the fluid bound of Kumar and Ross
// (2006).
//
// Each host has an uplink and a downlink of the same rate. The upstream has only an uplink. A piece transfer, called a
// flow, is a sequence of packets limited by a window. Flows share a link roughly as TCP connections do. A control
// message takes half a round trip, plus CPU time at the receiver.
//
// Loss is modelled on TCP. A lost message is delayed by the retransmission timeout (200 ms by default). If another
// message follows on the same connection, the loss is detected early, and both messages arrive 1.5 round trips later. A
// lost packet within a piece costs one round trip.
//
// Start with Run, which takes a Config and returns a Result. The same Config always produces the same Result.
package sim

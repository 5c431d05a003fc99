// Package gossip maintains the farm's member list using hashicorp/memberlist. Its main type, [Gossip], is created from
// a [Config] and is safe for concurrent use. Start reading at [Gossip.Run].
//
// Messages are encrypted with [Config.Key], and their contents are trusted. A malicious member can disrupt the farm but
// cannot gain permissions, because IDs and roles are verified by certificate.
//
// A node contacts its seeds and previously known members, and runs standalone until one responds. It keeps retrying
// afterwards to heal network partitions.
//
// Ring membership ([Gossip.RingMembers]) changes slowly, so that restarts and lost packets do not move blobs. Once
// active, a member stays in the ring until it drains, is removed, or has been gone for [Config.HoldDown]. Nodes share
// their lists of absent members, so that new nodes build the same ring. They also compare ring hashes to detect
// differences ([Gossip.Disagreements]).
//
// The TCP port also accepts TLS connections for [Config.TLSHandler], because enrolling nodes have no key yet. Incoming
// connections are limited in number, size and duration.
//
// Failure detection is slow, so callers must handle unresponsive members themselves. Package hosts tracks missing hosts
// after the hold-down expires.
package gossip

// Package gossip maintains the farm's member list using hashicorp/memberlist. Its main type, [Gossip], is created from
// a [Config] and is safe for concurrent use. Start reading at [Gossip.Run].
//
// Messages are encrypted with [Config.Key], and their contents are trusted. A malicious member can disrupt the farm but
// cannot gain permissions, because IDs and roles are verified by certificate.
//
// A node contacts its seeds and previously known members, running standalone until one responds. The same retries heal
// network partitions.
//
// Ring membership ([Gossip.RingMembers]) changes slowly, so that restarts and lost packets do not move blobs. Once
// active, a member stays in the ring until it drains, is removed, or has been gone for [Config.HoldDown]. Nodes tell
// each other which members are absent, so that new nodes build the same ring, and compare ring hashes to detect
// differences ([Gossip.Disagreements]).
//
// The TCP port also accepts TLS connections for [Config.TLSHandler], because enrolling nodes have no key yet. Incoming
// connections are limited in number, size and duration.
//
// Callers must handle unresponsive members themselves, because they notice such members sooner than gossip does.
// Package hosts tracks missing hosts after the hold-down expires.
package gossip

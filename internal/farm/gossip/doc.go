// Package gossip keeps the list of the farm's members up to date. It wraps hashicorp/memberlist.
//
// Gossip is encrypted with [Config.Key], and nodes trust what it says. A member that lies can disrupt the farm, but
// gains no permissions, because only certificates prove an ID or a role.
//
// A node finds the others through its seeds and the members that it knew before. It retries until one of them responds,
// and runs as a farm of one meanwhile. The same retries heal a network partition.
//
// The ring changes less often than gossip does ([Gossip.RingMembers]), so that a restart or a lost packet moves no
// blobs. A member stays in the ring from the moment it is active until it drains, is removed, or has been gone for
// [Config.HoldDown]. Nodes tell each other which members are absent, so that a new node builds the same ring as all
// others. They compare ring hashes to detect differences ([Gossip.Disagreements]).
//
// The TCP port also accepts TLS connections for [Config.TLSHandler], because a node that wants to join has no key yet.
// Incoming connections are limited in number, size and time.
//
// Callers notice an unresponsive member sooner than gossip does, and must handle that themselves. Package hosts
// remembers a missing host after its hold-down. A Gossip is safe for concurrent use.
package gossip

// Package gossip keeps the list of the farm's members up to date. It wraps hashicorp/memberlist.
//
// A node finds the others through a list of seeds. It retries until a seed answers; meanwhile it is a farm of one.
// The two halves of a divided farm find each other in the same way.
//
// Every member has the gossip key, so each of them can forge gossip about all others. Therefore gossip only gives hints: a
// node asks each member about itself, over a connection that proves the member's ID ([Config.Ask]), and believes only that
// answer. No forged message removes a member from the ring or adds one.
//
// The ring changes less often than gossip does ([Gossip.RingMembers]). A member stays in the ring from the moment it
// is active until it drains, leaves, or has been gone for [Config.HoldDown]. So a restart or a lost packet does not
// move blobs. Trusted nodes also tell others which members are gone, so that a new node has the same ring as all others. They
// compare hashes of their rings to find differences ([Gossip.Disagreements]).
//
// With [Config.Keys] all gossip is encrypted. Packets and connections that no key decrypts are dropped before
// memberlist parses them. The TCP port also accepts TLS connections for [Config.TLSHandler], because a node that
// wants to join has no key yet. Connections from unknown hosts are limited in number, size and time.
//
// Callers find out sooner than gossip that a member does not answer; what they do then is left to them. A Gossip is
// safe for concurrent use.
package gossip

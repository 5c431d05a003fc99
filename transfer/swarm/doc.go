// Package swarm schedules piece transfers between the nodes that share a blob.
//
// The package uses no clock, network or goroutines. A driver reports events, such as a received piece or a busy peer,
// and asks what to do next. Package exchange drives it over gRPC, and test/p2psim drives it with thousands of simulated
// hosts. Start reading in fetcher.go and next.go. The main types are:
//
//   - Fetcher is one node's side of a swarm: which piece to request from which neighbour, and what to announce to
//     neighbours.
//   - Uploads shares a node's upload slots between the peers that request pieces.
//   - Seeder scatters the pieces that only one node has to different peers, each piece once before any piece twice.
//   - Roster is the owner's list of members: it gives them neighbours, and knows which pieces no member has.
//   - Tree delegates the nodes of a large swarm to those that have registered before.
//
// Pieces are requested rarest first. They are bucketed by the number of neighbours that have them, and each piece's
// holders are stored as a 64-bit mask, so decisions stay cheap even with thousands of pieces.
//
// Times are monotonic durations since an epoch chosen by the driver. The driver also supplies the random number
// generator, which makes runs reproducible. No type in this package is safe for concurrent use.
package swarm

// A Peer identifies a node. The driver assigns non-negative numbers and must use them consistently within a swarm.
type Peer int32

const none Peer = -1

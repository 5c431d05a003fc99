// Package transfer moves blobs between the nodes of a farm, and from the upstream into it.
//
// A client calls Manager.Get and reads the blob through the returned Handle. The nodes that want the same blob form a
// swarm. The blob's owner reads the upstream, issues the piece list, introduces the nodes to each other and scatters
// the pieces, sending each to one node. The nodes then exchange verified pieces as scheduled by package swarm. When the
// owner is silent or down, its successor takes over and reads only the pieces that no live node has (ADR 39).
//
// docs/protocol.md specifies the states and the calls. Start reading in blobswarm.go, which has the states, and go on
// with fetch.go. takeover.go and trial.go replace a lost or slow root, and passthrough.go serves clients when the node
// cannot store a blob.
//
// A blob's swarm has these parts, each of which uses only those below it:
//
//   - Handle and registration are its users: a client of this node, and another node.
//   - blobSwarm owns the state, and starts the parts below.
//   - An ingest.Reader reads missing pieces from the upstream; parentCall registers with another node.
//   - localBlob is the node's copy of the blob. It has an exchange.Exchange, which moves the pieces of one piece list,
//     and a content, which is a partial or a whole file.
//   - demand records who needs the blob, rootPath the path to the root, and lifetime why the swarm has ended.
//
// Package search orders the sources, and package mirror implements the pull itself. A Manager is safe for concurrent
// use.
package transfer

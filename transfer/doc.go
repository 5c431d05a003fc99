// Package transfer downloads blobs from upstream registries and distributes them among the nodes of a farm.
//
// A client calls Manager.Get and reads the blob through the returned Handle. Nodes that want the same blob form a
// swarm. The swarm's root, normally the blob's owner, downloads the blob, issues the piece list, introduces the nodes
// to each other and scatters the pieces, sending each to one node. The nodes then exchange verified pieces as scheduled
// by package swarm. If the owner is unresponsive or down, its successor takes over and downloads only the pieces that
// no live node has (ADR 39).
//
// docs/protocol.md specifies the states and RPCs. Start with the state machine in blobswarm.go, then read fetch.go.
// takeover.go and trial.go replace an unreachable or slow root, and passthrough.go serves clients when the node cannot
// store a blob.
//
// A swarm is built from these layers, each of which depends only on the layers below it:
//
//   - Handle and registration represent its users: a local client and a peer, respectively.
//   - blobSwarm runs the state machine and starts the components below.
//   - ingest.Reader downloads missing pieces from the upstream; parentRegistration registers with a peer.
//   - localBlob is the node's copy of the blob. Its exchange.Exchange transfers the pieces of one piece list, and its
//     content holds the partial or whole file.
//   - demand tracks who needs the blob, rootPath tracks the path to the root, and lifetime records why the swarm
//     stopped.
//
// Package search orders the sources, and package mirror implements the pull itself. A Manager is safe for concurrent
// use.
package transfer

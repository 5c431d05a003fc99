// Package catalog keeps the farm's small shared state: hosted tags and manifests, repository links, pins, users and
// settings. Raft orders the commands that change it, so that a tag resolves to the same digest across the farm. Package
// state defines the content and the commands.
//
// Every server keeps a replica, and at most five of them vote. Agents keep none, and query the servers. Nodes learn the
// state of the catalog through one call, Hello, which only servers serve. Because gossip only tells a node whom to
// call, nothing that an agent says can make a server give up its replica.
//
//   - poll.go sends Hello, and route.go finds the leader from the replies. version.go saves idle agents these calls.
//   - found.go founds a catalog, and decides which of two catalogs a node keeps. lost.go disables an empty catalog
//     while nodes remember one with content.
//   - leader.go and query.go forward writes and reads to the leader. grant.go checks logins.
//   - voters.go changes Raft's configuration as plan.go decides. quorum.go decides when a server may be stopped.
//   - inspect.go verifies a replica's files before raft sees them. heal.go restarts or replaces a broken replica.
//   - backup.go and restore.go back up and replace a catalog.
//
// The catalog stores digests and names, not the bytes of blobs and manifests. Package hosted ensures that a blob has
// enough replicas before it is linked to a repository. Package peers checks the roles of both ends of each call.
//
// A Catalog is safe for concurrent use.
package catalog

// Package catalog stores the farm's shared metadata: hosted tags and manifests, repository links, pins, users and
// settings. Changes are replicated with Raft, so a tag resolves to the same digest across the farm. Package state
// defines the stored data and the commands that change it.
//
// Every server keeps a replica, and up to five servers vote. Agents have no replica and query the servers. Nodes
// discover the catalog's status through the Hello RPC, which only servers serve. They use gossip only to decide which
// nodes to call, so an agent cannot forge gossip to make a server discard its replica.
//
// The main type is Catalog, which is safe for concurrent use. An Action describes a write, and a View is an immutable
// snapshot of the content. Start with Open and Catalog.Run in catalog.go, then see:
//
//   - poll.go and route.go, which find the leader, and version.go, which lets idle agents skip polling.
//   - bootstrap.go, which bootstraps or selects a catalog, and lost.go, which detects that a catalog with user data has
//     been lost.
//   - leader.go and query.go, which forward writes and reads to the leader, and grant.go, which verifies credentials.
//   - plan.go and voters.go, which manage Raft membership, and quorum.go, which decides when a server may be stopped.
//   - inspect.go, which verifies a replica's files, and heal.go, which restarts or replaces a failed replica.
//   - backup.go and restore.go, which back up and replace a catalog.
//
// The catalog stores digests and names, not blob or manifest content. Package hosted ensures that a blob has enough
// replicas before it is linked to a repository. Package peers checks the roles of both ends of each call.
package catalog

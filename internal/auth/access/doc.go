// Package access authorizes client requests for hosted repositories.
//
// Users and access rules are stored as catalog settings. An Authority runs on every server: it verifies credentials and
// returns their permissions as a Grant. A Policy runs on every node: it fetches each client's Grant from a server,
// caches it for a few minutes, and uses it to authorize requests. Start reading at Policy.Allow and Authority.Grant.
//
// The package does no network I/O of its own. All types are safe for concurrent use.
package access

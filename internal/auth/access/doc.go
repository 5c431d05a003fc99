// Package access decides what clients may do with hosted repositories.
//
// The farm's users and rights are stored as catalog settings. An Authority runs on every server: it checks a login and
// returns a Grant with everything that the login allows. A Policy runs on every node: it fetches each client's Grant
// from a server, caches it for a few minutes, and uses it to authorize the client's requests.
//
// The package does no HTTP and calls no other node. All types are safe for concurrent use.
package access

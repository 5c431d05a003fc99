// Package auth defines the types used to authenticate and authorize registry clients.
//
// Start reading at Request, which combines a Caller, its Credential and an Action on a repository. Decisions are made
// elsewhere: package mirror queries the upstream and caches the result in Permissions, and package access handles
// hosted repositories.
//
// Credentials are never stored in plaintext. Results are cached under a keyed hash (Secret.KeyOf) whose key exists only
// in this process's memory, and all caches are bounded in size and age.
//
// The package does no I/O. All types are safe for concurrent use.
package auth

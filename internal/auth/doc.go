// Package auth describes who sends a request, what for, and why it is refused. It leaves the decision to others:
// package mirror asks the upstream, and keeps the result in Permissions; hosted repositories have users of their own.
//
// Credentials are never stored in the clear. Results are cached under a keyed hash (Secret.KeyOf) whose key exists only
// in this process's memory, and all caches are bounded in size and age.
//
// The package does no I/O. All types are safe for concurrent use.
package auth

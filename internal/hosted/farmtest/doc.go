// Package farmtest tests pushes, replication and user accounts on complete farms in virtual time. It contains only
// tests.
package farmtest

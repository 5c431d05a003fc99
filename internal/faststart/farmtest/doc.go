// Package farmtest tests server-side layer unpacking by running complete farms in virtual time.
package farmtest

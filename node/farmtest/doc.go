// Package farmtest tests node startup, draining and status reporting by running whole farms in virtual time.
package farmtest

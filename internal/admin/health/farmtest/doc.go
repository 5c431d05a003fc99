// Package farmtest tests host status reporting by running complete farms in virtual time.
package farmtest

// Package farmtest tests the record of changes by running whole farms in virtual time.
package farmtest

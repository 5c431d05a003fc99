// Package farmtest tests backups and restores on farms in virtual time.
package farmtest

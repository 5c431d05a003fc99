// Package farmtest tests how servers unpack layers for other hosts, with whole farms in virtual time.
package farmtest

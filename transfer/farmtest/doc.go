// Package farmtest tests how blobs move between nodes, with whole farms in virtual time.
package farmtest

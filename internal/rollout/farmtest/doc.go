// Package farmtest tests pins, blocks and warm images, with whole farms in virtual time.
package farmtest

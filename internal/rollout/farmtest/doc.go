// Package farmtest tests pins, blocks and warm images by running complete farms in virtual time.
package farmtest

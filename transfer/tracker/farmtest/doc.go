// Package farmtest tests how nodes find owners and holders, with whole farms in virtual time.
package farmtest

// Package farmtest tests tokens, enrollment and revocation, with whole farms in virtual time.
package farmtest

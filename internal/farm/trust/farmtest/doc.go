// Package farmtest tests tokens, enrollment and revocation by running complete farms in virtual time.
package farmtest

// Package farmtest tests tag resolution, access control and upstream outages on complete farms in virtual time.
package farmtest

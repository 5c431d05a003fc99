// Package farmtest tests tags, access and outages of upstreams, with whole farms in virtual time.
package farmtest

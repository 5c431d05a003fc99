// Package farmtest tests what the status of a farm says about its hosts, with whole farms in virtual time.
package farmtest

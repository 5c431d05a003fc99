// Package farmtest tests how nodes start, drain and report, with whole farms in virtual time.
package farmtest

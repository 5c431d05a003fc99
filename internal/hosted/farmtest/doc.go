// Package farmtest tests pushes, their replicas and users, with whole farms in virtual time.
package farmtest

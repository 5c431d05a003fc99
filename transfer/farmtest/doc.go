// Package farmtest contains integration tests for blob transfers between nodes. The tests run entire farms in virtual
// time.
package farmtest

// Package farmtest contains integration tests for finding owners and holders. The tests run entire farms in virtual
// time.
package farmtest

// Package archtest verifies that imports and uses of generated types follow the package diagram in
// docs/architecture.md. It also checks coding conventions, validates file references in the documentation, and
// generates the list of promises and their tests.
//
// The tests parse the source files instead of running a go command. Go's test cache tracks only the files that a test
// opens itself, so it could otherwise return stale results.
package archtest

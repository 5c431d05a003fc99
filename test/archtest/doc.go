// Package archtest verifies that the code follows the package diagram in docs/architecture.md. It also checks coding
// conventions and file references in the documentation, and generates the list of promises and their tests.
//
// The tests parse the source files directly. If they ran a go command instead, Go's test cache would not detect source
// changes and could return stale results.
package archtest

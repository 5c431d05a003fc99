// Package archtest checks the source code against the package diagram of docs/architecture.md: which package may import
// which, and where generated types are allowed. It also checks coding conventions and file references in the
// documentation, and generates the list of promises and their tests.
//
// The tests parse the files themselves because the test cache tracks the files that a test opens, but not the output of
// a go command.
package archtest

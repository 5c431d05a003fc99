//go:build system

// Package e2e tests a farm with real container engines. Each host is a network namespace with its own node on
// 127.0.0.1:5000 and its own engines, configured as described in docs/engines.md. A mock Docker Hub in another
// namespace counts the bytes that the hosts download from it.
//
// The tests need root and the programs that make test-system installs.
package e2e

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/systemtest"
)

// testLimit is the timeout for each test. It is long enough that a busy machine alone does not cause a failure.
const testLimit = 10 * time.Minute

// programs holds the paths to the binaries under test and to crane.
type programs struct{ p2pd, p2pctl, crane string }

func build(t *testing.T) programs {
	t.Helper()
	crane := needs.Program(t, systemtest.Tool("crane/crane"))
	return programs{systemtest.Program(t, "./cmd/p2pd"), systemtest.Program(t, "./cmd/p2pctl"), crane}
}

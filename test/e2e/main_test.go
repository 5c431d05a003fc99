//go:build system

// Package e2e tests a farm with real container engines. Each host is a network namespace with its own node on
// 127.0.0.1:5000 and its own engines, configured as docs/engines.md says. A stand-in for Docker Hub in another
// namespace counts the bytes that cross the upstream link.
//
// The tests need root and the programs that make test-system installs.
package e2e

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/systemtest"
)

// testLimit bounds each test. Only a broken program reaches it, however busy the machine is.
const testLimit = 10 * time.Minute

// programs are the paths of the tested programs and of crane.
type programs struct{ p2pd, p2pctl, crane string }

func build(t *testing.T) programs {
	t.Helper()
	crane := needs.Program(t, systemtest.Tool("crane/crane"))
	return programs{systemtest.Program(t, "./cmd/p2pd"), systemtest.Program(t, "./cmd/p2pctl"), crane}
}

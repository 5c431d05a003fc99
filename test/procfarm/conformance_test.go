//go:build system

package procfarm_test

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// The private registry must pass the official OCI distribution conformance suite. The suite connects to an agent, so
// that its pushes are also relayed and replicated. docs/hosted.md quotes the result.
func TestSystemOCIConformanceSuite(t *testing.T) {
	systemtest.OnlyLong(t, "TestOCIDistributionConformance covers the same APIs")
	t.Parallel()

	f := startFarm(t, procfarm.Config{Nodes: 3, Agents: 1, Network: 34})
	awaitVoters(t, f)

	suite := exec.CommandContext(t.Context(), "go", "tool", "conformance")
	suite.Dir = "../../tools/conformance"
	suite.Env = append(os.Environ(),
		"OCI_VERSION=1.1",
		"OCI_REGISTRY="+strings.TrimPrefix(f.Agents()[0].Registry, "http://"),
		"OCI_TLS=disabled",
		"OCI_REPO1=farm.internal/conformance/first",
		"OCI_REPO2=farm.internal/conformance/second",
		"OCI_RESULTS_DIR="+t.TempDir(),
	)
	out, err := suite.CombinedOutput()

	// The suite exits with code 0 if it is misconfigured, so check its verdict. Also check the number of passed checks,
	// because the suite skips an optional API that stops working.
	verdict := regexp.MustCompile(`(?s)OCI Conformance Result: Pass\n.*\n  Pass\.+: +860\n`)
	if err != nil || !verdict.Match(out) {
		t.Errorf("conformance suite: error = %v; want no error, the result Pass and 860 passed checks:\n%s", err, out)
	}
}

//go:build system

package farmtest

import (
	"testing"

	"github.com/pullonce/pullonce/test/testsize"
)

// Concurrent pulls through the farm on eight hosts must behave like direct pulls from the registry (P15, P16, P17).
func TestSystemConcurrentPullsBehaveLikeDirectPulls(t *testing.T) {
	t.Parallel()
	scenarios := allPairs()[:testsize.Pick(8, 40)]
	for _, text := range []string{
		"403,storage,everybody,new,containerd,other,anonymous-farm,same,lasting",
		"403,storage,everybody,private,containerd+login,hub,anonymous-farm,moved,lasting",
		"503,storage,everybody,new,containerd,hub,anonymous-farm,same,lasting",
		"503,everywhere,everybody,shared,podman,hub,farm-login,same,lasting",
		"bare-429,manifest,everybody,cached,containerd,other,farm-login,same,lasting",
		"reset,storage,everybody,new,containerd,hub,anonymous-farm,same,lasting",
	} {
		scenarios = append(scenarios, parseScenario(text))
	}

	runScenarios(t, scenarios, 8)
}

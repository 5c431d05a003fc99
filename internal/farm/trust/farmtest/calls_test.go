package farmtest

import (
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/test/attacker"
)

// Every gRPC method needs an entry in the role table, which defines who may call it (P12). This test binary links a
// complete node, so it includes the generated code for every service.
func TestRoleTableListsEveryMethod(t *testing.T) {
	if generated, listed := attacker.Methods(), peers.Calls(); !slices.Equal(generated, listed) {
		t.Errorf("methods in proto/:\n%q\nmethods in the role table:\n%q\nwant identical lists", generated, listed)
	}
}

package farmtest

import (
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/test/attacker"
)

// This program contains a whole node, so it has the generated code of every service (P12).
func TestEveryCallBetweenNodesIsInTheTableOfRoles(t *testing.T) {
	if generated, listed := attacker.Methods(), peers.Calls(); !slices.Equal(generated, listed) {
		t.Errorf("the calls in proto/ are\n%q\nand those in the table of roles are\n%q", generated, listed)
	}
}

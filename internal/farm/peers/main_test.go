package peers

import (
	"testing"

	"go.uber.org/goleak"
)

// TestMain fails the run if the tests leak a goroutine.
func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

package access_test

import (
	"testing"

	"github.com/pullonce/pullonce/internal/auth/access"
)

// Existing farms store their access rules under this key. With another key, they would lose their access control (P8).
func TestPermissionsKeyIsStable(t *testing.T) {
	if got, want := access.PermissionsKey, "access/rights"; got != want {
		t.Errorf("PermissionsKey = %q; want %q", got, want)
	}
}

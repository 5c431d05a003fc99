package adminapi_test

import (
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func TestHostArgumentIsSafeInShell(t *testing.T) {
	for _, test := range []struct{ name, id, want string }{
		{"web-1.example", "1f", "web-1.example"},
		{"", "1f", "1f"},
		{"web; reboot", "1f", "1f"},
		{"--detach", "1f", "1f"},
		{"", "$(reboot)", "NAME"},
	} {
		if got := adminapi.HostArgument(test.name, test.id); got != test.want {
			t.Errorf("HostArgument(%q, %q) = %q; want %q", test.name, test.id, got, test.want)
		}
	}
}

package hostnet_test

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/support/hostnet"
)

func TestWithLocalhostCoversIPv4AndIPv6(t *testing.T) {
	for listen, added := range map[string]string{
		"127.0.0.1:5000":               " [::1]:5000",
		"[::1]:5000":                   " 127.0.0.1:5000",
		"[::ffff:127.0.0.1]:5000":      " [::1]:5000",
		"127.0.0.1:5000 0.0.0.0:5443":  " [::1]:5000 [::1]:5443",
		"127.0.0.1:5000 10.0.0.5:5000": " [::1]:5000",
		"127.0.0.1:5000 [::1]:5000":    "",
		"[::]:5000":                    "",
		"127.0.0.2:5000":               "",
		"127.0.0.1:0":                  "",
	} {
		if got := strings.Join(hostnet.WithLocalhost(strings.Fields(listen)...), " "); got != listen+added {
			t.Errorf("WithLocalhost(%s) = %s; want %s", listen, got, listen+added)
		}
	}
}

// Package loopback gives each test server its own loopback IP address.
//
// If all servers used 127.0.0.1, another test could take a server's port while that server is stopped or has not
// started yet.
package loopback

import (
	"fmt"
	"math/rand/v2"
	"runtime"
)

// Host returns one of eight million loopback addresses at random. On systems other than Linux, it returns 127.0.0.1,
// the only address available.
func Host() string {
	if runtime.GOOS != "linux" {
		return "127.0.0.1"
	}
	return fmt.Sprintf("127.%d.%d.%d", 128+rand.N(128), rand.N(256), 1+rand.N(254))
}

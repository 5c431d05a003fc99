package dockerproxy

import (
	"context"
	"log/slog"
	"net/http"
	"os"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/support/chans"
)

const (
	// suspectAfter is how long a request waits for the node before the proxy checks whether the node is frozen.
	suspectAfter = time.Second
	// frozenAfter is how long the node may take for its own /v2/, which needs no disk, no peer and no upstream.
	frozenAfter = 5 * time.Second
)

// A nodeWatch tells a frozen node from a slow request. Pins, blocks and outages depend on the node, so nothing but its
// silence leaves it out.
type nodeWatch struct {
	address   string
	log       *slog.Logger
	suspected chan struct{}
	isFrozen  atomic.Bool
}

// expect starts a check unless the caller gets its response soon, and calls done.
func (w *nodeWatch) expect() (done func() bool) {
	return time.AfterFunc(suspectAfter, func() { chans.Notify(w.suspected) }).Stop
}

// run checks the node whenever it is suspected, until ctx ends. A frozen node always has a request waiting, so its
// return is noticed at once.
func (w *nodeWatch) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-w.suspected:
		}
		for w.isSilent(ctx) {
			if !w.isFrozen.Swap(true) {
				w.log.Warn("pulls are bypassing the node because it is not responding")
			}
		}
		if w.isFrozen.Swap(false) {
			w.log.Info("resumed sending pulls to the node")
		}
	}
}

// isSilent reports whether GET /v2/ times out. A node that refuses the connection delays no pull.
func (w *nodeWatch) isSilent(ctx context.Context) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+w.address+"/v2/", http.NoBody)
	if err != nil {
		return false
	}
	transport := newTransport()
	transport.DisableKeepAlives = true
	response, err := (&http.Client{Transport: transport, Timeout: frozenAfter}).Do(request)
	if err == nil {
		_ = response.Body.Close()
	}
	return os.IsTimeout(err)
}

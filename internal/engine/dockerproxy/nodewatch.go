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
	// healthCheckDelay is how long a request to the node can be pending before it triggers a health check.
	healthCheckDelay = time.Second
	// pingTimeout is the timeout for a health check. It can be short because the node responds without accessing the
	// disk, peers or upstreams.
	pingTimeout = 5 * time.Second
)

// A nodeWatch detects an unresponsive node by pinging it when a request is slow. The proxy keeps using a slow node that
// responds to pings. Bypassing the node would disable pins and image blocking, and pulls would fail during upstream
// outages.
type nodeWatch struct {
	address        string
	log            *slog.Logger
	checkRequested chan struct{}
	isUnresponsive atomic.Bool
}

// scheduleCheck schedules a health check, which runs unless done is called within healthCheckDelay.
func (w *nodeWatch) scheduleCheck() (done func() bool) {
	return time.AfterFunc(healthCheckDelay, func() { chans.Notify(w.checkRequested) }).Stop
}

// run performs requested health checks until ctx is done. It pings an unresponsive node continuously, so that recovery
// is detected immediately.
func (w *nodeWatch) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-w.checkRequested:
		}

		for w.pingTimesOut(ctx) {
			if !w.isUnresponsive.Swap(true) {
				w.log.Warn("pulls are bypassing the node because it is not responding")
			}
		}
		if w.isUnresponsive.Swap(false) {
			w.log.Info("resumed sending pulls to the node")
		}
	}
}

// pingTimesOut reports whether GET /v2/ on the node times out. It returns false if the connection is refused, because
// an immediate failure does not delay pulls.
func (w *nodeWatch) pingTimesOut(ctx context.Context) bool {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+w.address+"/v2/", http.NoBody)
	if err != nil {
		return false
	}

	transport := newTransport()
	transport.DisableKeepAlives = true
	response, err := (&http.Client{Transport: transport, Timeout: pingTimeout}).Do(request)
	if err == nil {
		_ = response.Body.Close()
	}
	return os.IsTimeout(err)
}

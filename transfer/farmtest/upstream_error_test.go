package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// If the upstream keeps returning 502 for a blob, the farm gives up after 6 to 10 requests in total.
func TestUpstreamErrorRetriesAreLimited(t *testing.T) {
	t.Parallel()
	for name, method := range map[string]string{"GET fails": http.MethodGet, "HEAD and GET fail": ""} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1})
				d := testfarm.PutBlob(t, f, 1, 4*mib, "library/app")
				f.Hub.MustFault(hub.Fault{
					Kind:   hub.Blob,
					Method: method,
					Ref:    d.String(),
					Do:     hub.Status,
					Status: http.StatusBadGateway,
				})

				r := f.Others(f.Owner(d))[0].Request(t.Context(), http.MethodGet, "library/app/blobs/"+d.String())
				if r.Status != http.StatusServiceUnavailable {
					t.Errorf("GET = %d, %v; want 503", r.Status, r.Err)
				}

				time.Sleep(time.Minute) // also count any retries made after the client got its response
				if got := f.Hub.Stats().Faulted; got < 6 || got > 10 {
					t.Errorf("upstream returned 502 for %d requests; want 6 to 10", got)
				}
			})
		})
	}
}

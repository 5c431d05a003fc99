package upstream_test

import (
	"bytes"
	"errors"
	"fmt"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/test/hub"
)

func defaultRetryWait(cfg *upstream.Config) { cfg.RetryWait = upstream.Default().RetryWait }

func TestRetryStopsAfterFourAttempts(t *testing.T) {
	for _, redirectIsCached := range []bool{false, true} {
		h := startHub(t, hub.Config{})
		d, _ := putBlob(t, h, repo, 1000)
		c := client(t, h.URL(), nil)
		if redirectIsCached {
			if err := read(t.Context(), c, repo, d); err != nil {
				t.Fatal(err)
			}
		}

		h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusBadGateway})
		err := read(t.Context(), c, repo, d)
		if got := h.Stats().Faulted; !errors.Is(err, oci.ErrUpstreamFailed) || got != 4 {
			t.Errorf("redirect cached = %v: download returned %v after %d requests; want ErrUpstreamFailed after 4",
				redirectIsCached, err, got)
		}
	}
}

func TestRetryBudgetSharedByHeadAndGet(t *testing.T) {
	for name, call := range map[string]func(*upstream.Client) error{
		"StatBlob": func(c *upstream.Client) error {
			_, err := c.StatBlob(t.Context(), repo, digestOf(nil))
			return err
		},
		"Resolve": func(c *upstream.Client) error { _, _, err := c.Resolve(t.Context(), repo, "1", nil); return err },
	} {
		r := serve(t, func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) })
		err := call(client(t, r.URL, nil))
		if got := r.requests(); !errors.Is(err, oci.ErrUpstreamFailed) || len(got) != 5 {
			t.Errorf("%s() = %v after requests %v; want ErrUpstreamFailed after 4 HEAD requests and 1 GET",
				name, err, got)
		}
	}
}

// truncateThenFail simulates a registry that disconnects after sending half of data. The registry then responds with
// 502 until the outage is over, and counts these responses in failures.
func truncateThenFail(data []byte, outage time.Duration, failures *int) *pipeNetwork {
	half := len(data) / 2
	end := time.Now().Add(outage)

	return &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
		switch {
		case q.Header.Get("Range") == "":
			fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(data), data[:half])
			return false
		case time.Now().Before(end):
			*failures++
			return reply(conn, 502, "", "")
		}
		return reply(conn, 206, fmt.Sprintf("Content-Range: bytes %d-%d/%d\r\n", half, len(data)-1, len(data)),
			string(data[half:]))
	}}
}

func TestStreamSurvivesShortOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := random(200 << 10)
		failures := 0
		c := truncateThenFail(data, 3*time.Second, &failures).client(t, defaultRetryWait)

		if got, err := fetch(t.Context(), c, digestOf(data), 0, -1); err != nil || !bytes.Equal(got, data) {
			t.Errorf("download returned %d bytes, %v after %d failed requests; want the complete blob",
				len(got), err, failures)
		}
	})
}

func TestRetryBudgetSharedAcrossResumes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := random(200 << 10)
		failures := 0
		c := truncateThenFail(data, time.Hour, &failures).client(t, defaultRetryWait)

		_, err := fetch(t.Context(), c, digestOf(data), 0, -1)
		if !errors.Is(err, oci.ErrUpstreamFailed) || failures != 6 {
			t.Errorf("download returned %v after %d failed requests; want ErrUpstreamFailed after 6 failed requests",
				err, failures)
		}
	})
}

func TestErrUpstreamFailedExcludesDialErrors(t *testing.T) {
	for effect, wantFailed := range map[hub.Effect]bool{hub.Refuse: false, hub.Status: true} {
		h := startHub(t, hub.Config{})
		h.MustFault(hub.Fault{Do: effect, Status: http.StatusBadGateway})
		c := client(t, h.URL(), nil)

		for range 3 {
			err := read(t.Context(), c, repo, digestOf(nil))
			if !errors.Is(err, oci.ErrUnavailable) || errors.Is(err, oci.ErrUpstreamFailed) != wantFailed {
				t.Errorf("download with fault %s returned %v; want ErrUnavailable (also ErrUpstreamFailed: %v)",
					effect, err, wantFailed)
			}
		}
	}
}

func TestMeasureBlobReturnsVerifiedSize(t *testing.T) {
	const size = 300_000
	for name, row := range map[string]struct {
		fault      hub.Fault
		inManifest int64
		gets       int64
	}{
		"missing Content-Length":   {hub.Fault{Do: hub.NoLength}, 0, 1},
		"truncated response":       {hub.Fault{Do: hub.CutAt, At: 1000, Count: 1}, 0, 2},
		"Content-Length too large": {hub.Fault{Do: hub.WrongHeader, At: 84}, 0, 1},
		"trailing bytes":           {hub.Fault{Do: hub.WrongLength, At: 84}, size, 1},
	} {
		h := startHub(t, hub.Config{})
		d, _ := putBlob(t, h, repo, size)
		row.fault.Kind = hub.Blob
		h.MustFault(row.fault)

		got, err := client(t, h.URL(), nil).MeasureBlob(t.Context(), repo, d, row.inManifest)
		if gets := h.Stats().Blobs[d.String()].Gets; got != size || err != nil || gets != row.gets {
			t.Errorf("%s: MeasureBlob() = %d bytes, %v after %d requests; want %d bytes after %d requests",
				name, got, err, gets, size, row.gets)
		}
	}
}

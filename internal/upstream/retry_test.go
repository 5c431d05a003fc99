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

func TestABlobThatAlwaysFailsIsRequestedFourTimes(t *testing.T) {
	for _, redirectIsCached := range []bool{false, true} {
		h := startHub(t, hub.Config{})
		d, _ := put(t, h, repo, 1000)
		c := client(t, h.URL(), nil)
		if redirectIsCached {
			if err := read(t.Context(), c, repo, d); err != nil {
				t.Fatal(err)
			}
		}
		h.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.Status, Status: http.StatusBadGateway})
		err := read(t.Context(), c, repo, d)
		if got := h.Stats().Faulted; !errors.Is(err, oci.ErrUpstreamFailed) || got != 4 {
			t.Errorf("cached redirect %v: read = %v after %d requests; want ErrUpstreamFailed after 4",
				redirectIsCached, err, got)
		}
	}
}

func TestAGetAfterAFailedHeadHasNoRetriesOfItsOwn(t *testing.T) {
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
			t.Errorf("%s = %v after %v; want ErrUpstreamFailed after four HEADs and a GET", name, err, got)
		}
	}
}

// cutThenFail sends the first half of data. It then answers 502 until the outage is over, and counts these responses.
func cutThenFail(data []byte, outage time.Duration, failures *int) *pipes {
	half, end := len(data)/2, time.Now().Add(outage)
	return &pipes{serve: func(q *http.Request, conn net.Conn) bool {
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

func TestAStreamOutlastsAShortOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data, failures := random(200<<10), 0
		c := cutThenFail(data, 3*time.Second, &failures).in(t, defaultRetryWait)
		if got, err := fetch(t.Context(), c, digestOf(data), 0, -1); err != nil || !bytes.Equal(got, data) {
			t.Errorf("fetch = %d bytes, %v, after %d failures; want the blob", len(got), err, failures)
		}
	})
}

func TestResumesAndRetriesDoNotMultiply(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data, failures := random(200<<10), 0
		c := cutThenFail(data, time.Hour, &failures).in(t, defaultRetryWait)
		if _, err := fetch(t.Context(), c, digestOf(data), 0, -1); !errors.Is(err, oci.ErrUpstreamFailed) ||
			failures != 6 {
			t.Errorf("fetch = %v after %d failures; want ErrUpstreamFailed after 6", err, failures)
		}
	})
}

func TestOnlyAnUpstreamThatWasReachedHasFailed(t *testing.T) {
	for effect, wantFailed := range map[hub.Effect]bool{hub.Refuse: false, hub.Status: true} {
		h := startHub(t, hub.Config{})
		h.MustFault(hub.Fault{Do: effect, Status: http.StatusBadGateway})
		c := client(t, h.URL(), nil)
		for range 3 {
			err := read(t.Context(), c, repo, digestOf(nil))
			if !errors.Is(err, oci.ErrUnavailable) || errors.Is(err, oci.ErrUpstreamFailed) != wantFailed {
				t.Errorf("%s: read = %v; want ErrUnavailable, and ErrUpstreamFailed: %v", effect, err, wantFailed)
			}
		}
	}
}

func TestMeasureBlobFindsTheSizeThatMatchesTheDigest(t *testing.T) {
	const size = 300_000
	for name, row := range map[string]struct {
		fault      hub.Fault
		inManifest int64
		gets       int64
	}{
		"no length":        {hub.Fault{Do: hub.NoLength}, 0, 1},
		"cut":              {hub.Fault{Do: hub.CutAt, At: 1000, Count: 1}, 0, 2},
		"length too large": {hub.Fault{Do: hub.WrongHeader, At: 84}, 0, 1},
		"extra bytes":      {hub.Fault{Do: hub.WrongLength, At: 84}, size, 1},
	} {
		h := startHub(t, hub.Config{})
		d, _ := put(t, h, repo, size)
		row.fault.Kind = hub.Blob
		h.MustFault(row.fault)
		got, err := client(t, h.URL(), nil).MeasureBlob(t.Context(), repo, d, row.inManifest)
		if gets := h.Stats().Blobs[d.String()].Gets; got != size || err != nil || gets != row.gets {
			t.Errorf("%s: MeasureBlob = %d, %v after %d requests; want %d after %d",
				name, got, err, gets, size, row.gets)
		}
	}
}

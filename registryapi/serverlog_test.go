package registryapi_test

import (
	"bytes"
	"log/slog"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

func TestServerErrorLogIsRateLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out bytes.Buffer
		server := registryapi.NewServer(registrytest.Config(), http.NotFoundHandler(),
			slog.New(slog.NewTextHandler(&out, nil)))

		for range 1000 {
			server.ErrorLog.Print("http: TLS handshake error from 10.0.0.9:1: EOF\n")
		}
		n := strings.Count(out.String(), "connection to the registry API failed")
		if n != 20 ||
			!strings.Contains(out.String(), `error="http: TLS handshake error from 10.0.0.9:1: EOF" skipped=0`) {
			t.Errorf("1000 handshake errors produced %d log lines; want 20:\n%.300s", n, out.String())
		}

		server.ErrorLog.Print("http: panic serving 10.0.0.9:1: oh\nstack\n")
		if !strings.Contains(out.String(), "level=ERROR") || !strings.Contains(out.String(), "stack") {
			t.Error("panic is missing from the log; want an ERROR entry with the stack trace")
		}

		time.Sleep(time.Minute)
		out.Reset()
		server.ErrorLog.Print("one more")
		if want := `error="one more" skipped=980`; !strings.Contains(out.String(), want) {
			t.Errorf("log entry after one minute = %q; want it to contain %s", out.String(), want)
		}
	})
}

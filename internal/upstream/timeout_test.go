package upstream_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/upstream"
)

// elapsed calls f and returns how long it took. Inside a synctest bubble, it measures virtual time.
func elapsed(f func()) time.Duration {
	began := time.Now()
	f()
	return time.Since(began)
}

func TestTimeoutWaitingForResponseHeaders(t *testing.T) {
	for name, tc := range map[string]struct {
		want  time.Duration
		serve func(*http.Request, net.Conn) bool
	}{
		"no response": {time.Minute, func(_ *http.Request, conn net.Conn) bool { return hang(conn) }},
		"slow headers": {time.Minute, func(_ *http.Request, conn net.Conn) bool {
			for _, b := range []byte("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nX-A: " + strings.Repeat("a", 1000)) {
				if _, err := conn.Write([]byte{b}); err != nil {
					return false
				}
				time.Sleep(time.Second)
			}
			return false
		}},
		"unresponsive token service": {15 * time.Second, func(q *http.Request, conn net.Conn) bool {
			if q.URL.Path == "/token" {
				return hang(conn)
			}
			return reply(conn, 401, "WWW-Authenticate: Bearer realm=\"http://registry.test/token\"\r\n", "")
		}},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
				if q.URL.Path == "/v2/" {
					return reply(conn, 200, "", "")
				}
				return tc.serve(q, conn)
			}}
			c := p.client(t, nil)

			var err error
			took := elapsed(func() { _, _, err = c.Resolve(t.Context(), repo, "1", nil) })
			if !errors.Is(err, oci.ErrUnavailable) || took != tc.want {
				t.Errorf("%s: Resolve() = %v after %v; want ErrUnavailable after %v", name, err, took, tc.want)
			}

			took = elapsed(func() { _, err = fetch(t.Context(), c, digestOf(nil), 0, -1) })
			if !errors.Is(err, oci.ErrUnavailable) || took != tc.want {
				t.Errorf("%s: download returned %v after %v; want ErrUnavailable after %v", name, err, took, tc.want)
			}
		})
	}
}

// blackHole is a network that drops all packets.
type blackHole struct{ hostnet.OS }

func (blackHole) Dial(ctx context.Context, _, _ string, _ hostnet.Control) (net.Conn, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func TestTimeoutWhileConnecting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := client(t, "http://registry.test", func(cfg *upstream.Config) { cfg.Network = blackHole{} })

		var err error
		took := elapsed(func() { err = c.Ping(t.Context()) })
		if !errors.Is(err, oci.ErrUnavailable) || took != 15*time.Second {
			t.Errorf("Ping = %v after %v; want ErrUnavailable after 15s", err, took)
		}
	})
}

func withoutResumes(cfg *upstream.Config) { cfg.Resumes = 0 }

func TestTimeoutOnStalledBody(t *testing.T) {
	for name, row := range map[string]struct {
		sent  string
		want  time.Duration
		scope oci.Scope
	}{
		"stall before body": {"", time.Minute, oci.ScopeAll},
		"stall during body": {"12345", 15 * time.Second, oci.ScopeNode},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
				fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n%s\r\n%s", binaryType, row.sent)
				return hang(conn)
			}}
			c := p.client(t, withoutResumes)

			var got []byte
			var err error
			took := elapsed(func() { got, err = fetch(t.Context(), c, digestOf(nil), 0, -1) })
			if oci.ScopeOf(err) != row.scope || took != row.want || string(got) != row.sent {
				t.Errorf("%s: download returned %q, %v after %v; want %q and an error with scope %d after %v",
					name, got, err, took, row.sent, row.scope, row.want)
			}
		})
	}
}

func TestTimeoutNotTriggeredBySlowReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const part = 20 << 10 // Each part exceeds the read buffer, so it requires a read from the connection.
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
			return reply(conn, 200, "", strings.Repeat("x", 10*part))
		}}
		c := p.client(t, nil)

		body, err := c.Stream(t.Context(), repo, digestOf(nil), 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		defer body.Close()

		for i := range 10 {
			time.Sleep(time.Minute)
			if _, err := io.ReadFull(body, make([]byte, part)); err != nil {
				t.Fatalf("reading part %d: %v", i, err)
			}
		}
	})
}

func TestStatsIgnoreCancelledRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool { return hang(conn) }}
		c := p.client(t, nil)

		for range 20 {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			if err := c.Ping(ctx); !errors.Is(err, context.DeadlineExceeded) {
				t.Errorf("Ping = %v; want context.DeadlineExceeded", err)
			}
			cancel()
		}

		if s := c.Stats(); s.Problem != "" || s.Failures != 0 {
			t.Errorf("Stats() reports problem %q and %d failures; want no problem and 0 failures",
				s.Problem, s.Failures)
		}
	})
}

func TestTimeoutBelowMinimumTransferRate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
			fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n%s\r\n", binaryType)
			for {
				if _, err := conn.Write([]byte("x")); err != nil {
					return false
				}
				time.Sleep(5 * time.Second)
			}
		}}
		c := p.client(t, withoutResumes)

		for name, get := range map[string]func() error{
			"blob":     func() error { _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); return err },
			"manifest": func() error { _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); return err },
		} {
			var err error
			took := elapsed(func() { err = get() })
			if !errors.Is(err, oci.ErrUnavailable) || took > 45*time.Second {
				t.Errorf("%s download = %v after %v; want ErrUnavailable within 45s", name, err, took)
			}
		}
	})
}

// The client retries after a 429 response only if Retry-After specifies a short delay.
func TestRetryOn429OnlyForShortDelay(t *testing.T) {
	for _, row := range []struct {
		after string
		tries int
		want  time.Duration
	}{{"60", 1, time.Minute}, {"1", 4, time.Second}, {"", 1, 0}} {
		synctest.Test(t, func(t *testing.T) {
			tries := 0
			p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
				tries++
				header := ""
				if row.after != "" {
					header = "Retry-After: " + row.after + "\r\n"
				}
				return reply(conn, 429, header, "")
			}}
			c := p.client(t, nil)

			var err error
			took := elapsed(func() { _, _, _, err = c.Manifest(t.Context(), repo, "1", nil) })
			limit, ok := errors.AsType[*oci.TooManyRequestsError](err)
			if !ok || limit.RetryAfter != row.want || tries != row.tries || took > 4*time.Second {
				t.Errorf("Retry-After %q: Manifest() = %v after %d attempts in %v; "+
					"want RetryAfter %v after %d attempts in at most 4s",
					row.after, err, tries, took, row.want, row.tries)
			}
			if n := c.Stats().TooManyRequests; n != int64(tries) {
				t.Errorf("Stats().TooManyRequests = %d; want %d", n, tries)
			}
		})
	}
}

func TestStreamWaitsOnlyForShortRetryAfter(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := random(200 << 10)
		requests := 0
		retryAfter := "10"
		p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
			requests++
			switch requests {
			case 1:
				fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s", len(data), data[:100<<10])
				return false
			case 2:
				return reply(conn, 429, "Retry-After: "+retryAfter+"\r\n", "")
			}

			var off int
			_, _ = fmt.Sscanf(q.Header.Get("Range"), "bytes=%d-", &off)
			return reply(conn, 206, fmt.Sprintf("Content-Range: bytes %d-%d/%d\r\n", off, len(data)-1, len(data)),
				string(data[off:]))
		}}

		c := p.client(t, nil)
		read := func() (got []byte, err error) {
			s, err := c.Stream(t.Context(), repo, digestOf(data), 0, -1)
			if err != nil {
				return nil, err
			}
			defer s.Close()
			return io.ReadAll(s)
		}

		var got []byte
		var err error
		took := elapsed(func() { got, err = read() })
		if err != nil || took < 10*time.Second || took > 11*time.Second {
			t.Errorf("download with Retry-After 10 returned %v after %v; want success after 10s to 11s", err, took)
		}
		checkBytes(t, "stream", got, data)

		requests = 0
		retryAfter = "60"
		took = elapsed(func() { _, err = read() })
		limit, ok := errors.AsType[*oci.TooManyRequestsError](err)
		if !ok || limit.RetryAfter != time.Minute || took > time.Second {
			t.Errorf("download with Retry-After 60 = %v after %v; want TooManyRequestsError within 1s", err, took)
		}
	})
}

func TestStreamFailsWithoutProgress(t *testing.T) {
	for name, bodySize := range map[string]int{"empty responses": 0, "one byte per response": 1} {
		synctest.Test(t, func(t *testing.T) {
			requests := 0
			p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
				requests++
				off := 0
				if n, _ := fmt.Sscanf(q.Header.Get("Range"), "bytes=%d-", &off); n == 0 {
					fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")
				} else {
					fmt.Fprintf(conn, "HTTP/1.1 206 OK\r\nContent-Range: bytes %d-999999/1000000\r\n\r\n", off)
				}
				_, _ = conn.Write(make([]byte, bodySize))
				return false
			}}
			c := p.client(t, nil)

			s, err := c.Stream(t.Context(), repo, digestOf(nil), 0, -1)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()

			if _, err := io.Copy(io.Discard, s); !errors.Is(err, oci.ErrUnavailable) {
				t.Errorf("%s: io.Copy() = %v; want ErrUnavailable", name, err)
			}
			if requests != 7 || c.Stats().Retries != 6 {
				t.Errorf("%s: stream sent %d requests, including %d retries; want 7 and 6",
					name, requests, c.Stats().Retries)
			}
		})
	}
}

func TestStreamResumesWhileMakingProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := random(2 << 20)
		p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
			off := 0
			if n, _ := fmt.Sscanf(q.Header.Get("Range"), "bytes=%d-", &off); n == 0 {
				fmt.Fprintf(conn, "HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n", len(data))
			} else {
				fmt.Fprintf(conn, "HTTP/1.1 206 OK\r\nContent-Range: bytes %d-%d/%d\r\n\r\n",
					off, len(data)-1, len(data))
			}
			_, _ = conn.Write(data[off:min(off+(100<<10), len(data))])
			return false
		}}
		c := p.client(t, nil)

		s, err := c.Stream(t.Context(), repo, digestOf(data), 0, -1)
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()

		got, err := io.ReadAll(s)
		if err != nil || c.Stats().Retries < 20 {
			t.Errorf("reading the stream returned %v after %d retries; want success after at least 20 retries",
				err, c.Stats().Retries)
		}
		checkBytes(t, "stream", got, data)
	})
}

func TestStreamCloseInterruptsRead(t *testing.T) {
	for name, serve := range map[string]func(*http.Request, net.Conn) bool{
		"while reading the body": func(_ *http.Request, conn net.Conn) bool {
			fmt.Fprint(conn, "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n12345")
			return hang(conn)
		},
		"while resuming": func(q *http.Request, conn net.Conn) bool {
			if q.Header.Get("Range") != "" {
				return hang(conn)
			}
			fmt.Fprint(conn, "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\n12345")
			return false
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			p := &pipeNetwork{serve: serve}
			c := p.client(t, nil)
			s, err := c.Stream(t.Context(), repo, digestOf(nil), 0, -1)
			if err != nil {
				t.Fatal(err)
			}

			time.AfterFunc(3*time.Second, func() { _ = s.Close() })
			var got []byte
			took := elapsed(func() { got, err = io.ReadAll(s) })
			if string(got) != "12345" || err == nil || took != 3*time.Second {
				t.Errorf("%s: ReadAll() = %q, %v after %v; want 12345 and an error after 3s", name, got, err, took)
			}
			_ = s.Close()
		})
	}
}

// The bandwidth limit applies to the combined rate of all downloads from an upstream (P10).
func TestRateLimitSharedBetweenStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 1 << 20
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
			return reply(conn, 200, "", strings.Repeat("x", size))
		}}
		c := p.client(t, func(cfg *upstream.Config) { cfg.BytesPerSecond = 256 << 10 })

		took := elapsed(func() {
			done := make(chan error)
			for range 4 {
				go func() { _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); done <- err }()
			}
			for range 4 {
				if err := <-done; err != nil {
					t.Error(err)
				}
			}
		})

		// The limiter delays neither the initial burst nor the last read of each of the four streams.
		// In total, up to 5 * 64 KiB are exempt.
		if took < 14750*time.Millisecond || took > 17*time.Second {
			t.Errorf("downloading 4 MiB over 4 streams at 256 KiB/s took %v; want 14.75s to 17s", took)
		}
	})
}

func TestStreamCanBeCancelledAtConcurrencyLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &pipeNetwork{serve: func(_ *http.Request, conn net.Conn) bool {
			return reply(conn, 200, "", minimalManifest)
		}}
		c := p.client(t, func(cfg *upstream.Config) { cfg.MaxConcurrent = 1 })
		body, err := c.Stream(t.Context(), repo, digestOf(nil), 0, -1)
		if err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if _, err := c.Stream(ctx, repo, digestOf(nil), 0, -1); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Stream() with no free download slot = %v; want context.DeadlineExceeded", err)
		}
		if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); err != nil {
			t.Errorf("Manifest() with no free download slot = %v; want nil", err)
		}

		_ = body.Close()
		_ = body.Close() // Closing a stream twice must be safe.
		if _, err := fetch(t.Context(), c, digestOf(nil), 0, -1); err != nil {
			t.Errorf("download after the download slot was released returned %v; want success", err)
		}
	})
}

func TestTokenRequestOutlivesCancelledCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		tokens := 0
		p := &pipeNetwork{}
		p.serve = func(q *http.Request, conn net.Conn) bool {
			switch {
			case q.URL.Path == "/token":
				tokens++
				// This delay exceeds the first caller's timeout, but is too short to trigger a second token request.
				time.Sleep(1500 * time.Millisecond)
				return reply(conn, 200, "", `{"token":"t"}`)
			case q.Header.Get("Authorization") == "":
				return reply(conn, 401, "WWW-Authenticate: Bearer realm=\"http://registry.test/token\"\r\n", "")
			}
			return reply(conn, 200, "", minimalManifest)
		}
		c := p.client(t, nil)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		first := make(chan error)
		go func() { _, _, _, err := c.Manifest(ctx, repo, "1", nil); first <- err }()
		synctest.Wait()
		second := make(chan error)
		go func() { _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); second <- err }()

		if err := <-first; !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("first Manifest() = %v; want context.DeadlineExceeded", err)
		}
		if err := <-second; err != nil || tokens != 1 {
			t.Errorf("second Manifest() = %v after %d token requests; want success after 1 token request", err, tokens)
		}

		time.Sleep(55 * time.Second) // The client renews a token after 90% of its default 60s lifetime.
		if _, _, _, err := c.Manifest(t.Context(), repo, "1", nil); err != nil || tokens != 2 {
			t.Errorf("Manifest() with an expiring token = %v after %d token requests; want success after 2",
				err, tokens)
		}
	})
}

func TestProxyUsedUnlessHostIsInNoProxyList(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var requests []string
		p := &pipeNetwork{serve: func(q *http.Request, conn net.Conn) bool {
			requests = append(requests, q.RequestURI+" "+q.Header.Get("Proxy-Authorization"))
			return reply(conn, 200, "", minimalManifest)
		}}

		for noProxy, want := range map[string]string{
			"":      "http://registry.test/v2/ Basic cHU6cHA=",
			".test": "/v2/ ",
		} {
			requests = nil
			c := p.client(t, func(cfg *upstream.Config) {
				cfg.Proxy = "http://pu:pp@proxy.test:3128"
				cfg.NoProxy = []string{noProxy}
				cfg.EnvironmentProxy.HTTPProxy = "http://other.test:3128" // cfg.Proxy takes precedence.
			})

			if err := c.Ping(t.Context()); err != nil || len(requests) != 1 || requests[0] != want {
				t.Errorf("no_proxy %q: Ping() sent requests %q and returned %v; want [%q] and nil",
					noProxy, requests, err, want)
			}
		}
	})
}

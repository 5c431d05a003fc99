package pushapi_test

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/pushapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
	"github.com/pullonce/pullonce/test/registrytest"
)

func TestNoQuorumReturns503WithRetryAfter(t *testing.T) {
	p, f := registrytest.NewPusher(t)
	config := p.Blob([]byte("{}"))
	p.Manifest(201, "x", oci.MediaTypeOCIManifest, imageOf(oci.MediaTypeOCIManifest, config))
	f.AddImage("docker.io", "library/app", "1")
	location := p.Want(202, "PATCH", p.Start(), strings.NewReader("data")).Header.Get("Location")

	f.NoQuorum.Store(true)
	raw := `{"schemaVersion":2,"manifests":[]}`
	d := oci.FromBytes(oci.SHA256, []byte("data"))
	for what, got := range map[string]registrytest.Response{
		"PUT manifest": p.Do("PUT", "/manifests/y", strings.NewReader(raw), "Content-Type", oci.MediaTypeOCIIndex),
		"DELETE tag":   p.Do("DELETE", "/manifests/x", nil),
		"GET manifest": p.Do("GET", "/manifests/x", nil),
		"list tags":    p.Do("GET", "/tags/list", nil),
		"PUT blob":     p.Do("PUT", registrytest.WithDigest(location, d), nil),
	} {
		registrytest.WantError(t, what, got, 503, "UNAVAILABLE")
		if got.Header.Get("Retry-After") != "5" || !strings.Contains(got.Body, "quorum") {
			t.Errorf("%s returned headers %v and body %s; want Retry-After: 5 and a body that mentions the quorum",
				what, got.Header, got.Body)
		}
	}
	p.Want(200, "GET", "/v2/library/app/manifests/1", nil)

	f.NoQuorum.Store(false)
	p.Manifest(201, "y", oci.MediaTypeOCIIndex, map[string]any{"schemaVersion": 2, "manifests": []string{}})
	// Uploading the blob again must succeed even though the store already has its data.
	p.Blob([]byte("data"))
}

// Docker gets an empty list of referrers without a quorum, but no other failure may hide an image's signatures.
func TestReferrersFailureIsReportedToDocker(t *testing.T) {
	p, f := registrytest.NewPusher(t)
	f.Fault = func(context.Context) error { return errors.New("corrupt record") }

	p.Want(500, "GET", "/referrers/"+registrytest.UnknownDigest, nil,
		"User-Agent", "docker/29.8.1 containerd-client/2.2.0")
}

func TestUploadDiscardedAfterExceedingLimit(t *testing.T) {
	f := registrytest.NewHosted(t, func(c *blobstore.Config) { c.MaxHosted = 5 << 20 })
	p := registrytest.Pusher{
		T:      t,
		Server: registrytest.ServeHosted(t, registrytest.HostedConfig(), f),
		Repo:   registrytest.HostedPrefix + "/team/app",
	}
	old := p.Blob(randomBytes(4 << 20))
	data := randomBytes(3 << 20)

	location := p.Want(202, "PATCH", p.Start(), bytes.NewReader(data[:512<<10])).Header.Get("Location")
	registrytest.WantError(t, "PATCH on a full disk", p.Do("PATCH", location, bytes.NewReader(data[512<<10:])), 507,
		"UNAVAILABLE")
	p.Want(404, "GET", location, nil)
	p.Blob(data[:768<<10]) // fits only if the failed upload was discarded
	p.Want(200, "GET", "/blobs/"+old.Digest.String(), nil)

	limited := registrytest.NewHosted(t, func(c *blobstore.Config) {
		c.MaxBlobSize = 1000
		c.MaxUploads = 1
	})
	q := registrytest.Pusher{
		T:      t,
		Server: registrytest.ServeHosted(t, registrytest.HostedConfig(), limited),
		Repo:   registrytest.HostedPrefix + "/x",
	}
	begun := q.Start()
	registrytest.WantError(t, "PATCH over MaxBlobSize", q.Do("PATCH", begun, bytes.NewReader(make([]byte, 1001))), 413,
		"SIZE_INVALID")
	q.Want(404, "GET", begun, nil)

	q.Start()
	got := q.Do("POST", "/blobs/uploads/", nil)
	registrytest.WantError(t, "POST exceeding MaxUploads", got, 503, "UNAVAILABLE")
	if got.Header.Get("Retry-After") == "" {
		t.Error("POST exceeding MaxUploads returned no Retry-After header")
	}
}

func TestUploadSurvivesRestart(t *testing.T) {
	dir := t.TempDir()
	data := randomBytes(3 << 20)
	d := oci.FromBytes(oci.SHA256, data)
	open := func() (*registrytest.Hosted, *httptest.Server) {
		store, err := blobstore.Open(blobstore.Default(dir), registrytest.DiscardLogger())
		if err != nil {
			t.Fatal(err)
		}
		f := &registrytest.Hosted{
			Memory: registrytest.NewMemory(),
			Store:  store,
			Repos:  map[oci.Repository]*registrytest.HostedRepo{},
		}
		return f, registrytest.ServeHosted(t, registrytest.HostedConfig(), f)
	}

	f, server := open()
	p := registrytest.Pusher{T: t, Server: server, Repo: registrytest.HostedPrefix + "/app"}
	location := p.Want(202, "PATCH", p.Start(), bytes.NewReader(data[:2<<20])).Header.Get("Location")

	server.Close()
	_ = f.Store.Close()
	f, p.Server = open()
	defer func() { _ = f.Store.Close() }()

	if got := p.Want(204, "GET", location, nil).Header.Get("Range"); got != fmt.Sprintf("0-%d", 2<<20-1) {
		t.Errorf("Range after restart = %s; want 0-%d", got, 2<<20-1)
	}
	p.CheckBlobCreated(p.Want(201, "PUT", registrytest.WithDigest(location, d), bytes.NewReader(data[2<<20:])), d, data)
}

// writeRequestHeader writes an HTTP request header with the given Content-Length to conn. It does not send a body.
func writeRequestHeader(t *testing.T, conn net.Conn, method, path string, length int) {
	t.Helper()
	_, err := fmt.Fprintf(conn, "%s %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n", method, path, length)
	if err != nil {
		t.Fatal(err)
	}
}

// A client can resume an upload after its first connection closes or stalls.
func TestUploadResumesOnNewConnection(t *testing.T) {
	p, _ := registrytest.NewPusher(t)
	data := randomBytes(1000)
	d := oci.FromBytes(oci.SHA256, data)

	for _, tt := range []struct {
		name      string
		closeConn bool
	}{
		{"closed connection", true},
		{"stalled connection", false},
	} {
		location := p.Start()
		conn, err := net.Dial("tcp", p.Server.Listener.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = conn.Close() }()

		u, _ := url.Parse(location)
		writeRequestHeader(t, conn, "PATCH", u.RequestURI(), len(data))
		if _, err := conn.Write(data[:600]); err != nil {
			t.Fatal(err)
		}
		if tt.closeConn {
			_ = conn.Close()
		}

		// Poll until the data has arrived. Status requests do not interrupt a PATCH that is still making progress.
		var received string
		for deadline := time.Now().Add(3 * time.Minute); received != "0-599" &&
			time.Now().Before(deadline); time.Sleep(time.Millisecond) {
			// A 503 response means that the interrupted PATCH request has not released the upload yet.
			if a := p.Do("GET", location, nil); a.Status == http.StatusNoContent {
				received = a.Header.Get("Range")
			} else if a.Status != http.StatusServiceUnavailable {
				t.Fatalf("%s: GET upload = %d; want 204 or a temporary 503", tt.name, a.Status)
			}
		}
		if received != "0-599" {
			t.Fatalf("%s: upload Range = %s; want 0-599", tt.name, received)
		}

		p.Want(202, "PATCH", location, bytes.NewReader(data[600:]), "Content-Range", "600-999")
		p.CheckBlobCreated(p.Want(201, "PUT", registrytest.WithDigest(location, d), nil), d, data)
	}
}

func TestUploadCanBeTakenOverByLaterRequest(t *testing.T) {
	for range 20 {
		if tryTakeover(t) {
			return
		}
	}
	t.Error("second PATCH did not take over the upload in any of 20 attempts")
}

// A request that takes over an upload must interrupt the previous writer, so that only one of them can append data.
func TestUploadTakeoverInterruptsWriter(t *testing.T) {
	withPipeServer(t, func(t *testing.T, c *pipeClient, _ *registrytest.Hosted) {
		location := c.do("POST", "/v2/farm.internal/a/blobs/uploads/", nil).Header.Get("Location")
		first := make(chan registrytest.Response, 1)
		go func() { first <- c.do("PATCH", location, &slowReader{pause: 2 * time.Second, n: 100, reads: 2}) }()
		time.Sleep(3 * time.Second) // the first request has sent half of its data

		got := c.do("PATCH", location, strings.NewReader("x"))
		if got.Status != 202 || got.Header.Get("Range") != "0-100" {
			t.Errorf("second PATCH = %d %v; want 202 with Range 0-100", got.Status, got.Header)
		}
		if got := <-first; got.Status != 409 {
			t.Errorf("first PATCH = %d %s; want 409", got.Status, got.Body)
		}
	})
}

// A takeover interrupts the previous request by expiring its read deadline. Once that request's body is complete,
// net/http treats an expired deadline as a disconnect. This must not cancel the client's later requests.
func TestUploadTakeoverDoesNotCancelLaterRequests(t *testing.T) {
	for _, tt := range []struct {
		name       string
		pauseAtEOF time.Duration
		wantStatus int
	}{
		{"during the last read", 2 * time.Second, http.StatusConflict},
		{"after the last read", 0, http.StatusCreated},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				registry := newSlowCommitHandler(t, 2*time.Second)
				handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if err := r.Context().Err(); err != nil {
						t.Errorf("%s request began with the context error %q; want none", r.Method, err)
					}
					if r.Method == http.MethodPut {
						r = r.Clone(r.Context())
						r.Body = pausedBody{r.Body, tt.pauseAtEOF}
					}
					registry.ServeHTTP(w, r)
				})

				servePipes(t, handler, func(c *pipeClient) {
					location := c.do("POST", "/v2/farm.internal/a/blobs/uploads/", nil).Header.Get("Location")

					// Take over the upload from a second connection while the PUT request is in progress.
					other := &pipeClient{t, &http.Client{Transport: c.Transport.(*http.Transport).Clone()}}
					defer other.CloseIdleConnections()
					var takeover sync.WaitGroup
					defer takeover.Wait()
					takeover.Go(func() {
						time.Sleep(time.Second)
						other.do("PATCH", location, strings.NewReader("x"))
					})

					data := []byte("some bytes")
					target := registrytest.WithDigest(location, oci.FromBytes(oci.SHA256, data))
					if got := c.do("PUT", target, bytes.NewReader(data)); got.Status != tt.wantStatus {
						t.Errorf("PUT = %d %s; want %d", got.Status, got.Body, tt.wantStatus)
					}

					if got := c.do("POST", "/v2/farm.internal/a/blobs/uploads/", nil); got.Status != 202 {
						t.Errorf("POST after the takeover = %d %s; want 202", got.Status, got.Body)
					}
				})
			})
		})
	}
}

// A pausedBody sleeps for pause before it returns io.EOF.
type pausedBody struct {
	io.ReadCloser
	pause time.Duration
}

func (b pausedBody) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err == io.EOF {
		time.Sleep(b.pause)
	}
	return n, err
}

// tryTakeover sends two overlapping PATCH requests for one upload and reports whether the second request succeeded.
// The second request can fail if the server receives the two out of order.
func tryTakeover(t *testing.T) bool {
	p, _ := registrytest.NewPusher(t)
	location := p.Start()

	reader, writer := io.Pipe()
	first := make(chan registrytest.Response, 1)
	go func() { first <- p.Do("PATCH", location, reader) }()
	if _, err := writer.Write(make([]byte, 100)); err != nil {
		t.Fatal(err)
	}

	got := registrytest.Response{Status: 416}
	for got.Status == 416 { // retry until the chunk's offset matches the data received so far
		got = p.Do("PATCH", location, strings.NewReader("x"), "Content-Range", "100-100")
		if got.Status == 416 && got.Header.Get("Range") == "0-0" {
			got = p.Do("PATCH", location, bytes.NewReader(make([]byte, 101)), "Content-Range", "0-100")
		}
	}
	if got.Status != 409 && (got.Status != 202 || got.Header.Get("Range") != "0-100") {
		t.Errorf("second PATCH returned status %d and headers %v; want 409, or 202 with Range 0-100",
			got.Status, got.Header)
	}

	_ = writer.Close()
	if got := <-first; got.Status != 409 && got.Status != 202 {
		t.Errorf("first PATCH = %d %s; want 409 or 202", got.Status, got.Body)
	}
	return got.Status == 202
}

// If the handler does not need the request body, a client cannot hold the connection open by never sending it.
func TestUnreadBodyDoesNotHoldConnection(t *testing.T) {
	for _, request := range []string{
		"POST /v2/farm.internal/a/blobs/uploads/", "DELETE /v2/farm.internal/a/manifests/x",
		"PUT /v2/library/app/manifests/x",
	} {
		synctest.Test(t, func(t *testing.T) {
			p := registrytest.NewPipes()
			server := registryapi.NewServer(registrytest.HostedConfig().Config, registrytest.NewHostedHandler(t,
				registrytest.HostedConfig(), registrytest.NewHosted(t, nil)), registrytest.DiscardLogger())
			done := make(chan error)
			go func() { done <- server.Serve(p) }()

			conn := p.Dial()
			begin := time.Now()
			method, path, _ := strings.Cut(request, " ")
			writeRequestHeader(t, conn, method, path, 1000)
			if response, _ := io.ReadAll(conn); !bytes.HasPrefix(response, []byte("HTTP/1.1 ")) {
				t.Errorf("%s: server sent %q; want an HTTP response", request, response)
			}
			if took := time.Since(begin); took > time.Minute {
				t.Errorf("%s: connection stayed open for %v; want at most 1m", request, took)
			}

			_ = server.Close()
			<-done
		})
	}
}

// withPipeServer runs test in a synctest bubble against a registry that is served over in-memory pipes.
func withPipeServer(t *testing.T, test func(t *testing.T, c *pipeClient, f *registrytest.Hosted)) {
	synctest.Test(t, func(t *testing.T) {
		f := registrytest.NewHosted(t, nil)
		servePipes(t, registrytest.NewHostedHandler(t, registrytest.HostedConfig(), f), func(c *pipeClient) {
			test(t, c, f)
		})
	})
}

// servePipes serves handler over in-memory pipes while test runs. It must be called in a synctest bubble.
func servePipes(t *testing.T, handler http.Handler, test func(c *pipeClient)) {
	p := registrytest.NewPipes()
	server := registryapi.NewServer(registrytest.HostedConfig().Config, handler, registrytest.DiscardLogger())
	done := make(chan error)
	go func() { done <- server.Serve(p) }()

	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) {
		return p.Dial(), nil
	}}
	test(&pipeClient{t, &http.Client{Transport: transport}})

	time.Sleep(time.Hour) // let goroutines that are still sending request bodies exit
	transport.CloseIdleConnections()
	if err := server.Close(); err != nil {
		t.Errorf("Close: %v", err)
	}
	if err := <-done; !errors.Is(err, http.ErrServerClosed) {
		t.Errorf("Serve() = %v; want ErrServerClosed", err)
	}
}

type pipeClient struct {
	t *testing.T
	*http.Client
}

func (c *pipeClient) do(method, path string, body io.Reader) registrytest.Response {
	c.t.Helper()
	req, err := http.NewRequestWithContext(c.t.Context(), method, "http://localhost"+path, body)
	if err != nil {
		c.t.Fatal(err)
	}

	resp, err := c.Do(req)
	if err != nil {
		c.t.Fatalf("%s %s: %v", method, path, err)
	}
	defer func() { _ = resp.Body.Close() }()

	raw, _ := io.ReadAll(resp.Body)
	return registrytest.Response{
		Status: resp.StatusCode,
		Header: resp.Header,
		Length: resp.ContentLength,
		Body:   string(raw),
	}
}

// A slowReader sleeps for pause before each read and returns up to n bytes. It returns EOF after the given number of
// reads.
type slowReader struct {
	pause time.Duration
	n     int
	reads int
}

func (r *slowReader) Read(p []byte) (int, error) {
	if r.reads == 0 {
		return 0, io.EOF
	}
	r.reads--
	time.Sleep(r.pause)
	return min(r.n, len(p)), nil
}

func TestUploadAboveMinimumRateSucceeds(t *testing.T) {
	withPipeServer(t, func(t *testing.T, c *pipeClient, f *registrytest.Hosted) {
		location := c.do("POST", "/v2/farm.internal/a/blobs/uploads/", nil).Header.Get("Location")
		begin := time.Now()
		got := c.do("PATCH", location, &slowReader{pause: time.Second, n: 20 << 10, reads: 1200}) // 1.17 MiB a minute
		if got.Status != 202 ||
			got.Header.Get("Range") != fmt.Sprintf("0-%d", 1200*20<<10-1) || time.Since(begin) < 20*time.Minute {
			t.Errorf("slow PATCH took %v: status %d, headers %v, body %s; want at least 20m, 202 and the full range",
				time.Since(begin), got.Status, got.Header, got.Body)
		}
	})
}

// A request that sends data too slowly fails with 408, but the upload is kept so that the client can resume it.
func TestUploadBelowMinimumRateTimesOut(t *testing.T) {
	for name, slow := range map[string]slowReader{
		"slow client":    {pause: 10 * time.Second, n: 1000, reads: 1000},
		"stalled client": {pause: 5 * time.Minute, n: 1000, reads: 2},
	} {
		t.Run(name, func(t *testing.T) {
			withPipeServer(t, func(t *testing.T, c *pipeClient, f *registrytest.Hosted) {
				location := c.do("POST", "/v2/farm.internal/a/blobs/uploads/", nil).Header.Get("Location")
				begin := time.Now()
				registrytest.WantError(t, name, c.do("PATCH", location, &slow), 408, "BLOB_UPLOAD_INVALID")
				if took := time.Since(begin); took > 5*time.Minute {
					t.Errorf("PATCH timed out after %v; want at most 5m", took)
				}

				time.Sleep(time.Minute)
				if got := c.do("GET", location, nil); got.Status != 204 {
					t.Errorf("GET upload after the timeout = %d; want 204", got.Status)
				}
				if got := c.do("PATCH", location, strings.NewReader("x")); got.Status != 202 {
					t.Errorf("PATCH after the timeout = %d %s; want 202", got.Status, got.Body)
				}

				registrytest.WantError(t, "stalled manifest PUT", c.do("PUT", "/v2/farm.internal/a/manifests/x",
					&slowReader{pause: 5 * time.Minute, n: 1, reads: 2}), 408, "BLOB_UPLOAD_INVALID")
			})
		})
	}
}

// slowCommit delays each upload's Commit call to simulate replication to slow disks.
type slowCommit struct {
	registrytest.HostedLists
	delay time.Duration
}

type slowUpload struct {
	hosted.Upload
	delay time.Duration
}

func (s slowCommit) OpenUpload(ctx context.Context, repo oci.Repository, id string) (hosted.Upload, error) {
	u, err := s.HostedLists.OpenUpload(ctx, repo, id)
	return slowUpload{u, s.delay}, err
}

func (u slowUpload) Commit(ctx context.Context, d oci.Digest) error {
	select {
	case <-time.After(u.delay):
		return u.Upload.Commit(ctx, d)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// newSlowCommitHandler returns a registry handler that waits for delay before it commits an upload.
func newSlowCommitHandler(t *testing.T, delay time.Duration) http.Handler {
	f := registrytest.NewHosted(t, nil)
	cfg := registrytest.HostedConfig()
	cfg.Hosting = pushapi.New(cfg.Config, slowCommit{registrytest.HostedLists{Hosted: f}, delay}, cfg.Access, nil, "s1")
	return registrytest.NewHandler(t, cfg.Config, f, nil)
}

// Committing an upload may take many minutes, but it eventually times out.
func TestUploadCommitTimeout(t *testing.T) {
	for delay, want := range map[time.Duration]int{40 * time.Minute: 201, 2 * time.Hour: 503} {
		synctest.Test(t, func(t *testing.T) {
			handler := newSlowCommitHandler(t, delay)

			p := registrytest.NewPipes()
			server := registryapi.NewServer(registrytest.HostedConfig().Config, handler, registrytest.DiscardLogger())
			done := make(chan error)
			go func() { done <- server.Serve(p) }()

			conn := p.Dial()
			location := func() string {
				writeRequestHeader(t, conn, "POST", "/v2/farm.internal/a/blobs/uploads/", 0)
				resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
				if err != nil {
					t.Fatal(err)
				}
				return resp.Header.Get("Location")
			}()

			data := []byte("some bytes")
			writeRequestHeader(t, conn, "PUT", registrytest.WithDigest(location, oci.FromBytes(oci.SHA256, data)),
				len(data))
			if _, err := conn.Write(data); err != nil {
				t.Fatal(err)
			}

			resp, err := http.ReadResponse(bufio.NewReader(conn), nil)
			if err != nil || resp.StatusCode != want {
				t.Errorf("PUT with a commit delay of %v = %v, %v; want status %d", delay, resp, err, want)
			}

			_ = conn.Close()
			_ = server.Close()
			<-done
		})
	}
}

// FuzzPush checks that the handler never panics or returns a 5xx status, and that all errors use the OCI error format.
func FuzzPush(f *testing.F) {
	store := registrytest.NewHosted(f, nil)
	handler := registrytest.NewHostedHandler(f, registrytest.HostedConfig(), store)
	for _, target := range []string{
		"/v2/farm.internal/a/blobs/uploads/", "/v2/farm.internal/a/blobs/uploads/?digest=" + registrytest.UnknownDigest,
		"/v2/farm.internal/a/blobs/uploads/?mount=" + registrytest.UnknownDigest + "&from=x",
		"/v2/a/blobs/uploads/?ns=farm.internal&digest-algorithm=sha512",
		"/v2/farm.internal/a/blobs/uploads/aaaaaaaaaaaaaaaaaaaaaaaaaa?digest=" + registrytest.UnknownDigest,
		"/v2/farm.internal/a/manifests/x",
		"/v2/farm.internal/a/manifests/" + registrytest.UnknownDigest + "?tag=a&tag=b",
		"/v2/farm.internal/a/blobs/" + registrytest.UnknownDigest, "/v2/_catalog?n=1",
	} {
		for _, method := range []string{"POST", "PATCH", "PUT", "DELETE", "GET"} {
			f.Add(method, target, "0-1", oci.MediaTypeOCIManifest, []byte(`{"schemaVersion":2,"config":{}}`))
		}
	}

	f.Fuzz(func(t *testing.T, method, target, contentRange, contentType string, sent []byte) {
		u, err := url.ParseRequestURI(target)
		if err != nil {
			t.Skip() // net/http rejects such requests before they reach the handler
		}

		r := &http.Request{
			Method:        method,
			URL:           u,
			Host:          "localhost",
			RequestURI:    target,
			Proto:         "HTTP/1.1",
			ProtoMajor:    1,
			ProtoMinor:    1,
			Header:        http.Header{"Content-Range": {contentRange}, "Content-Type": {contentType}},
			Body:          io.NopCloser(bytes.NewReader(sent)),
			ContentLength: int64(len(sent)),
		}

		w := httptest.NewRecorder()
		handler.ServeHTTP(w, r.WithContext(t.Context()))
		if w.Code >= 500 && store.Store.Usage().Uploads < 4096 {
			t.Errorf("%s request for %q returned status %d and body %s; want a status below 500",
				method, target, w.Code, w.Body)
		}
		if w.Code >= 400 && !strings.HasPrefix(w.Body.String(), `{"errors":[{"code":"`) {
			t.Errorf("%s request for %q returned status %d and body %q; want an OCI error response",
				method, target, w.Code, w.Body)
		}
	})
}

package adminserver_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminserver"
)

// catalogFarm is a testFarm with a catalog.
type catalogFarm struct {
	*testFarm
	status adminapi.CatalogStatus
	backup []byte
	err    error         // injected error; BackUpCatalog returns it after writing the backup
	delay  time.Duration // how long a change takes

	calls    []string // log of the changes that the backend was asked to make
	restored []byte   // the backup that RestoreCatalog received
	ctxErr   error    // ctx.Err() at the end of the last change
}

func (f *catalogFarm) UsersThrough(_ context.Context, node string) ([]string, error) {
	return []string{"user of " + node}, f.err
}

func newCatalogFarm() *catalogFarm {
	return &catalogFarm{
		testFarm: newFarm(testMember{id: "a"}),
		status: adminapi.CatalogStatus{
			Self:        "a",
			NodeCatalog: adminapi.NodeCatalog{State: adminapi.CatalogVoter, ID: "c"},
		},
	}
}

func (f *catalogFarm) recordChange(ctx context.Context, what string) error {
	time.Sleep(f.delay)
	f.ctxErr = ctx.Err()
	f.calls = append(f.calls, what)
	return f.err
}

func (f *catalogFarm) CatalogStatus() adminapi.CatalogStatus { return f.status }

func (f *catalogFarm) BackUpCatalog(_ context.Context, w io.Writer) error {
	_, err := w.Write(f.backup)
	return errors.Join(err, f.err)
}

func (f *catalogFarm) RestoreCatalog(ctx context.Context, opts adminapi.Restore) (r adminapi.RestoreReport, err error) {
	if opts.Backup != nil {
		if f.restored, err = io.ReadAll(opts.Backup); err != nil {
			return r, err
		}
	}
	return adminapi.RestoreReport{Tags: 3}, f.recordChange(ctx,
		fmt.Sprint("restore ", opts.Backup != nil, opts.PreRotation, opts.Force))
}

func (f *catalogFarm) CollectGarbage(ctx context.Context, dryRun bool) (adminapi.GarbageReport, error) {
	nodes := []adminapi.NodeGarbage{{ID: "a", Blobs: 1, Bytes: 10}, {ID: "b", Blobs: 2, Bytes: 5}}
	return adminapi.GarbageReport{Nodes: nodes, Bytes: 99}, f.recordChange(ctx, fmt.Sprint("collect ", dryRun))
}

// socketHandler returns an admin API handler that is configured for a unix socket.
func socketHandler(f adminserver.Backend) http.Handler {
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	return adminserver.New(cfg, f, nil, discardLogger())
}

func post(r *http.Request) { r.Method = http.MethodPost }

// catalogChangePaths lists the endpoints that change the catalog.
var catalogChangePaths = []string{"/v1/catalog/restore", "/v1/gc"}

func TestCatalogChangesRequireUnixSocket(t *testing.T) {
	f := newCatalogFarm()
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	cfg.Socket = "/run/p2pd/p2pd.sock"
	h := adminserver.New(cfg, f, nil, discardLogger())

	for _, path := range catalogChangePaths {
		w := get(h, path, post)
		wantError(t, path, w, http.StatusForbidden, "forbidden")
		if !strings.Contains(w.Body.String(), "/run/p2pd/p2pd.sock") {
			t.Errorf("POST %s over TCP = %s; want an error that contains the socket path", path, w.Body)
		}

		w = get(socketHandler(f), path, nil)
		wantError(t, path, w, http.StatusMethodNotAllowed, "method_not_allowed")
		if got := w.Header().Get("Allow"); got != "POST" {
			t.Errorf("GET %s: Allow header = %q; want POST", path, got)
		}

		wantError(t, path, get(socketHandler(f), path, func(r *http.Request) {
			post(r)
			r.Header.Set("Origin", "https://evil.example")
		}), http.StatusForbidden, "forbidden")
	}

	wantError(t, "unexpected request body", get(socketHandler(f), "/v1/gc", func(r *http.Request) {
		post(r)
		r.ContentLength = 5
	}), 400, "bad_request")
	wantError(t, "invalid dry_run value", get(socketHandler(f), "/v1/gc?dry_run=perhaps", post),
		http.StatusBadRequest, "bad_request")

	if len(f.calls) > 0 {
		t.Errorf("backend calls after rejected requests = %v; want none", f.calls)
	}
}

// A healthyFarm has a quorum, so it rejects a restore without reading the backup.
type healthyFarm struct{ *catalogFarm }

func (healthyFarm) RestoreCatalog(context.Context, adminapi.Restore) (adminapi.RestoreReport, error) {
	return adminapi.RestoreReport{}, adminapi.ErrHasQuorum
}

func TestRestoreReadsEntireBodyBeforeRejectingRequest(t *testing.T) {
	backup := bytes.NewReader(make([]byte, 8<<20))
	w := get(socketHandler(healthyFarm{newCatalogFarm()}), "/v1/catalog/restore?source=backup", func(r *http.Request) {
		post(r)
		r.Body = io.NopCloser(backup)
		r.ContentLength = backup.Size()
	})

	wantError(t, "restore", w, http.StatusConflict, "has_quorum")
	if backup.Len() > 0 {
		t.Errorf("%d bytes of the backup were not read; want 0", backup.Len())
	}
}

func TestClientCatalogOperations(t *testing.T) {
	f := newCatalogFarm()
	c := socketClient(t, f)

	backup := bytes.Repeat([]byte("backup"), 1<<20)
	s, err := c.RestoreCatalog(t.Context(), adminapi.Restore{Backup: bytes.NewReader(backup), Force: true})
	if err != nil || s.Catalog.State != adminapi.CatalogVoter || !bytes.Equal(f.restored, backup) {
		t.Errorf("RestoreCatalog() = %+v, %v after uploading %d bytes; want state CatalogVoter and %d bytes uploaded",
			s, err, len(f.restored), len(backup))
	}

	if _, err := c.RestoreCatalog(t.Context(), adminapi.Restore{}); err != nil {
		t.Errorf("RestoreCatalog() with default options failed: %v", err)
	}
	if r, err := c.RestoreCatalog(t.Context(), adminapi.Restore{PreRotation: true}); err != nil || r.Tags != 3 {
		t.Errorf("RestoreCatalog(PreRotation) = %+v, %v; want 3 tags", r, err)
	}

	d, err := c.CollectGarbage(t.Context(), true)
	if err != nil || !d.DryRun || d.Blobs != 3 || d.Bytes != 15 {
		t.Errorf("CollectGarbage(dry run) = %+v, %v; want 3 blobs totalling 15 bytes", d, err)
	}

	got := fmt.Sprint(f.calls)
	want := "[restore true false true restore false false false restore false true false collect true]"
	if got != want {
		t.Errorf("backend calls = %s; want %s", got, want)
	}

	if s, err := c.CatalogStatus(t.Context(), time.Second); err != nil || s.ID != "c" || s.Degraded {
		t.Errorf("CatalogStatus() = %+v, %v; want a healthy catalog with ID c", s, err)
	}
}

func TestRestoreErrorsReachClient(t *testing.T) {
	f := newCatalogFarm()
	c := socketClient(t, f)

	for _, row := range []struct {
		err    error
		status int
		code   string
	}{
		{fmt.Errorf("read: %w", adminapi.ErrNoQuorum), http.StatusServiceUnavailable, "no_quorum"},
		{adminapi.ErrHasQuorum, http.StatusConflict, "has_quorum"},
		{fmt.Errorf("restore: %w", adminapi.ErrBadBackup), http.StatusBadRequest, "bad_backup"},
		{errors.New("no space left on device"), http.StatusInternalServerError, "failed"},
		{context.DeadlineExceeded, http.StatusGatewayTimeout, "timeout"},
	} {
		f.err = row.err
		_, err := c.RestoreCatalog(t.Context(), adminapi.Restore{Backup: strings.NewReader("backup")})
		apiErr, ok := errors.AsType[*adminapi.Error](err)
		if !ok || apiErr.Status != row.status || apiErr.Code != row.code {
			t.Errorf("RestoreCatalog() with backend error %q = %v; want %d %s", row.err, err, row.status, row.code)
		}
	}

	broken := io.MultiReader(strings.NewReader("back"), brokenFile{})
	if _, err := c.RestoreCatalog(t.Context(), adminapi.Restore{Backup: broken}); !errors.Is(err, errBrokenFile) {
		t.Errorf("RestoreCatalog() from an unreadable file = %v; want %v", err, errBrokenFile)
	}
}

var errBrokenFile = errors.New("input/output error")

type brokenFile struct{}

func (brokenFile) Read([]byte) (int, error) { return 0, errBrokenFile }

func TestBackupReturnsAllDataOrError(t *testing.T) {
	f := newCatalogFarm()
	c := socketClient(t, f)

	for _, size := range []int{1, 3 << 20} {
		f.backup = bytes.Repeat([]byte("x"), size)
		f.err = nil
		var out bytes.Buffer
		n, err := c.BackUpCatalog(t.Context(), &out)
		if err != nil || n != int64(size) || !bytes.Equal(out.Bytes(), f.backup) {
			t.Errorf("BackUpCatalog() = %d, %v; want the complete backup of %d bytes", n, err, size)
		}

		f.err = errors.New("disk gone")
		if n, err := c.BackUpCatalog(t.Context(), io.Discard); err == nil {
			t.Errorf("BackUpCatalog() succeeded with %d bytes although the backend failed; want an error", n)
		}
	}

	f.backup = nil
	f.err = adminapi.ErrNoQuorum
	_, err := c.BackUpCatalog(t.Context(), io.Discard)
	if apiErr, ok := errors.AsType[*adminapi.Error](err); !ok || apiErr.Code != "no_quorum" {
		t.Errorf("BackUpCatalog() without a quorum = %v; want no_quorum", err)
	}
}

func TestBackupRequiresValidChecksum(t *testing.T) {
	for name, trailer := range map[string]string{"missing": "", "incorrect": "sha-256=:AAAA:"} {
		c := serveOnSocket(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Trailer", "Content-Digest")
			_, _ = io.WriteString(w, "a proxy's cut")
			w.Header().Set("Content-Digest", trailer)
		}))

		_, err := c.BackUpCatalog(t.Context(), io.Discard)
		if err == nil || !strings.Contains(err.Error(), "do not match the checksum") {
			t.Errorf("BackUpCatalog() with %s checksum = %v; want a checksum error", name, err)
		}
	}
}

// Only one catalog change runs at a time, and it runs to completion even if its client disconnects.
func TestCatalogChangesRunOneAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCatalogFarm()
		f.delay = 5 * time.Minute // longer than any response timeout
		h := socketHandler(f)

		ctx, cancel := context.WithCancel(t.Context())
		done := make(chan int)
		go func() {
			w := get(h, "/v1/catalog/restore", func(r *http.Request) {
				*r = *r.WithContext(ctx)
				post(r)
			})
			done <- w.Code
		}()
		synctest.Wait()
		wantError(t, "GC during a restore", get(h, "/v1/gc", post), http.StatusServiceUnavailable, "busy")

		cancel()
		<-done
		if len(f.calls) != 1 || f.ctxErr != nil {
			t.Errorf("backend calls after the client disconnected = %v (context error: %v); want 1 uncancelled call",
				f.calls, f.ctxErr)
		}

		if w := get(h, "/v1/gc", post); w.Code != http.StatusOK {
			t.Errorf("POST /v1/gc after the restore = %d %s; want 200", w.Code, w.Body)
		}
	})
}

func TestCatalogStatusAdvice(t *testing.T) {
	alive := adminapi.Voter{Node: "a", Alive: true}
	gone := adminapi.Voter{Node: "b"}
	failing := adminapi.Voter{Node: "c", Alive: true, Problem: "read-only file system"}

	for _, row := range []struct {
		state    string
		problem  string
		voters   []adminapi.Voter
		degraded bool
		advice   string // expected substring, or empty if no advice is expected
	}{
		{adminapi.CatalogVoter, "", []adminapi.Voter{alive}, false, ""},
		{adminapi.CatalogNonVoter, "", nil, false, ""},
		{adminapi.CatalogVoter, "disk full", []adminapi.Voter{alive}, true, ""},
		{adminapi.CatalogVoter, "", []adminapi.Voter{alive, gone}, true, "b cannot be reached"},
		{adminapi.CatalogVoter, "", []adminapi.Voter{alive, failing}, true, "The replica on c is not writable"},
		{
			adminapi.CatalogNoQuorum, "",
			[]adminapi.Voter{alive, gone},
			true,
			"needs 2 of its 2 voters, but only 1 can be reached. Start p2pd on b.",
		},
		{
			adminapi.CatalogNoQuorum, "",
			[]adminapi.Voter{alive, {Node: "c", Alive: true}, gone},
			true,
			"Enough voters can be reached, but they have not elected a leader. If this persists, start p2pd on b.",
		},
		{adminapi.CatalogNoQuorum, "", nil, true, "electing a leader"},
		{adminapi.CatalogWaiting, "", nil, true, "catalog.expect"},
	} {
		f := newCatalogFarm()
		f.status = adminapi.CatalogStatus{
			State:   row.state,
			Problem: row.problem,
			Voters:  row.voters,
		}

		s, err := socketClient(t, f).CatalogStatus(t.Context(), time.Second)
		if err != nil || s.Degraded != row.degraded ||
			!strings.Contains(s.Advice, row.advice) || (row.advice == "") != (s.Advice == "") {
			t.Errorf("CatalogStatus() in state %q: Degraded = %v, Advice = %q, error = %v; want %v, %q, nil",
				row.state, s.Degraded, s.Advice, err, row.degraded, row.advice)
		}
	}
}

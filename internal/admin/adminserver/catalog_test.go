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
	err    error         // returned by all methods but CatalogStatus; a backup returns it after its bytes
	delay  time.Duration // how long a change takes

	calls    []string // the changes that were made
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

func (f *catalogFarm) do(ctx context.Context, what string) error {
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

func (f *catalogFarm) RestoreCatalog(ctx context.Context, how adminapi.Restore) (r adminapi.RestoreReport, err error) {
	if how.Backup != nil {
		if f.restored, err = io.ReadAll(how.Backup); err != nil {
			return r, err
		}
	}
	return adminapi.RestoreReport{Tags: 3}, f.do(ctx,
		fmt.Sprint("restore ", how.Backup != nil, how.PreRotation, how.Force))
}

func (f *catalogFarm) CollectGarbage(ctx context.Context, dryRun bool) (adminapi.GarbageReport, error) {
	nodes := []adminapi.NodeGarbage{{ID: "a", Blobs: 1, Bytes: 10}, {ID: "b", Blobs: 2, Bytes: 5}}
	return adminapi.GarbageReport{Nodes: nodes, Bytes: 99}, f.do(ctx, fmt.Sprint("collect ", dryRun))
}

// onSocket returns the Handler of a unix socket.
func onSocket(f adminserver.Backend) http.Handler {
	cfg := adminserver.Default()
	cfg.UnixSocket = true
	return adminserver.New(cfg, f, nil, discard())
}

func post(r *http.Request) { r.Method = http.MethodPost }

// posts holds the endpoints that change the catalog.
var posts = []string{"/v1/catalog/restore", "/v1/gc"}

func TestChangesNeedTheUnixSocket(t *testing.T) {
	f := newCatalogFarm()
	cfg := adminserver.Default()
	cfg.Listen = []string{"127.0.0.1:5080"}
	cfg.Socket = "/run/p2pd/p2pd.sock"
	h := adminserver.New(cfg, f, nil, discard())
	for _, path := range posts {
		w := get(h, path, post)
		wantError(t, path, w, http.StatusForbidden, "forbidden")
		if !strings.Contains(w.Body.String(), "/run/p2pd/p2pd.sock") {
			t.Errorf("POST %s: %s; want the socket named", path, w.Body)
		}
		w = get(onSocket(f), path, nil)
		wantError(t, path, w, http.StatusMethodNotAllowed, "method_not_allowed")
		if got := w.Header().Get("Allow"); got != "POST" {
			t.Errorf("GET %s: Allow is %q; want POST", path, got)
		}
		wantError(t, path, get(onSocket(f), path, func(r *http.Request) {
			post(r)
			r.Header.Set("Origin", "https://evil.example")
		}), http.StatusForbidden, "forbidden")
	}
	wantError(t, "a body", get(onSocket(f), "/v1/gc", func(r *http.Request) {
		post(r)
		r.ContentLength = 5
	}), 400, "bad_request")
	wantError(t, "a flag", get(onSocket(f), "/v1/gc?dry_run=perhaps", post), http.StatusBadRequest, "bad_request")
	if len(f.calls) > 0 {
		t.Errorf("requests that were refused changed %v; want nothing", f.calls)
	}
}

// A healthyFarm refuses a restore before it reads the backup.
type healthyFarm struct{ *catalogFarm }

func (healthyFarm) RestoreCatalog(context.Context, adminapi.Restore) (adminapi.RestoreReport, error) {
	return adminapi.RestoreReport{}, adminapi.ErrHasQuorum
}

func TestANodeReadsTheWholeBackupBeforeItRefusesIt(t *testing.T) {
	backup := bytes.NewReader(make([]byte, 8<<20))
	w := get(onSocket(healthyFarm{newCatalogFarm()}), "/v1/catalog/restore?source=backup", func(r *http.Request) {
		post(r)
		r.Body, r.ContentLength = io.NopCloser(backup), backup.Size()
	})
	wantError(t, "restore", w, http.StatusConflict, "has_quorum")
	if backup.Len() > 0 {
		t.Errorf("%d bytes of the backup were not read; want 0", backup.Len())
	}
}

func TestClientChangesTheCatalog(t *testing.T) {
	f := newCatalogFarm()
	c := socketClient(t, f)
	backup := bytes.Repeat([]byte("backup"), 1<<20)
	s, err := c.RestoreCatalog(t.Context(), adminapi.Restore{Backup: bytes.NewReader(backup), Force: true})
	if err != nil || s.Catalog.State != adminapi.CatalogVoter || !bytes.Equal(f.restored, backup) {
		t.Errorf("RestoreCatalog() = %+v, %v with %d bytes; want a voter, and %d", s, err, len(f.restored), len(backup))
	}
	if _, err := c.RestoreCatalog(t.Context(), adminapi.Restore{}); err != nil {
		t.Errorf("RestoreCatalog(newest) = %v; want no error", err)
	}
	if r, err := c.RestoreCatalog(t.Context(), adminapi.Restore{PreRotation: true}); err != nil || r.Tags != 3 {
		t.Errorf("RestoreCatalog(set aside) = %+v, %v; want 3 tags", r, err)
	}
	d, err := c.CollectGarbage(t.Context(), true)
	if err != nil || !d.DryRun || d.Blobs != 3 || d.Bytes != 15 {
		t.Errorf("CollectGarbage(dry run) = %+v, %v; want 3 blobs of 15 bytes", d, err)
	}
	if got, want := fmt.Sprint(f.calls),
		"[restore true false true restore false false false restore false true false collect true]"; got != want {
		t.Errorf("the client changed %s; want %s", got, want)
	}
	if s, err := c.CatalogStatus(t.Context(), time.Second); err != nil || s.ID != "c" || s.Degraded {
		t.Errorf("CatalogStatus() = %+v, %v; want c, in order", s, err)
	}
}

func TestClientReceivesTheReasonOfAFailedChange(t *testing.T) {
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
		answer, ok := errors.AsType[*adminapi.Error](err)
		if !ok || answer.Status != row.status || answer.Code != row.code {
			t.Errorf("RestoreCatalog() that fails with %v = %v; want %d %s", row.err, err, row.status, row.code)
		}
	}
	broken := io.MultiReader(strings.NewReader("back"), brokenFile{})
	if _, err := c.RestoreCatalog(t.Context(), adminapi.Restore{Backup: broken}); !errors.Is(err, errBrokenFile) {
		t.Errorf("RestoreCatalog() from a broken file = %v; want %v", err, errBrokenFile)
	}
}

var errBrokenFile = errors.New("input/output error")

type brokenFile struct{}

func (brokenFile) Read([]byte) (int, error) { return 0, errBrokenFile }

func TestBackupIsCompleteOrFails(t *testing.T) {
	f := newCatalogFarm()
	c := socketClient(t, f)
	for _, size := range []int{1, 3 << 20} {
		f.backup = bytes.Repeat([]byte("x"), size)
		f.err = nil
		var out bytes.Buffer
		if n, err := c.BackUpCatalog(t.Context(), &out); err != nil ||
			n != int64(size) || !bytes.Equal(out.Bytes(), f.backup) {
			t.Errorf("BackUpCatalog() = %d, %v; want the %d bytes of the catalog", n, err, size)
		}
		f.err = errors.New("disk gone")
		if n, err := c.BackUpCatalog(t.Context(), io.Discard); err == nil {
			t.Errorf("BackUpCatalog() that ends early = %d, nil; want an error", n)
		}
	}
	f.backup = nil
	f.err = adminapi.ErrNoQuorum
	_, err := c.BackUpCatalog(t.Context(), io.Discard)
	if answer, ok := errors.AsType[*adminapi.Error](err); !ok || answer.Code != "no_quorum" {
		t.Errorf("BackUpCatalog() without a quorum = %v; want no_quorum", err)
	}
}

func TestBackupWithoutItsChecksumFails(t *testing.T) {
	for name, trailer := range map[string]string{"no": "", "another": "sha-256=:AAAA:"} {
		c := serveOnSocket(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Trailer", "Content-Digest")
			_, _ = io.WriteString(w, "a proxy's cut")
			w.Header().Set("Content-Digest", trailer)
		}))
		if _, err := c.BackUpCatalog(t.Context(), io.Discard); err == nil ||
			!strings.Contains(err.Error(), "do not match the checksum") {
			t.Errorf("BackUpCatalog() with %s sum = %v; want an error", name, err)
		}
	}
}

func TestCatalogChangesRunOneAtATimeAndSurviveTheirClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newCatalogFarm()
		f.delay = 5 * time.Minute // longer than any deadline of an answer
		h := onSocket(f)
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
		wantError(t, "second operation", get(h, "/v1/gc", post), http.StatusServiceUnavailable, "busy")
		cancel()
		<-done
		if len(f.calls) != 1 || f.ctxErr != nil {
			t.Errorf("after the client left: %v, %v; want the restore done", f.calls, f.ctxErr)
		}
		if w := get(h, "/v1/gc", post); w.Code != http.StatusOK {
			t.Errorf("next operation: %d %s; want 200", w.Code, w.Body)
		}
	})
}

func TestCatalogStatusAdvisesTheOperator(t *testing.T) {
	alive, gone := adminapi.Voter{Node: "a", Alive: true}, adminapi.Voter{Node: "b"}
	failing := adminapi.Voter{Node: "c", Alive: true, Problem: "read-only file system"}
	for _, row := range []struct {
		state    string
		trouble  string
		voters   []adminapi.Voter
		degraded bool
		advice   string // "": none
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
		{adminapi.CatalogNoQuorum, "", nil, true, "electing a leader"},
		{adminapi.CatalogWaiting, "", nil, true, "catalog.expect"},
	} {
		f := newCatalogFarm()
		f.status = adminapi.CatalogStatus{
			NodeCatalog: adminapi.NodeCatalog{State: row.state, Problem: row.trouble},
			Voters:      row.voters,
		}
		s, err := socketClient(t, f).CatalogStatus(t.Context(), time.Second)
		if err != nil || s.Degraded != row.degraded ||
			!strings.Contains(s.Advice, row.advice) || (row.advice == "") != (s.Advice == "") {
			t.Errorf("CatalogStatus() in state %q = degraded %v, %q, %v; want %v, %q",
				row.state, s.Degraded, s.Advice, err, row.degraded, row.advice)
		}
	}
}

//go:build system

package blobstore_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/test/blobstoretest"
	"github.com/pullonce/pullonce/test/needs"
)

const (
	tracedSize = 8 << 20                  // size in bytes of the blob served under strace
	tracedEnv  = "PULLONCE_TRACED_SERVER" // set in the child process that runs under strace
)

func TestStraceHelperProcess(t *testing.T) {
	if os.Getenv(tracedEnv) == "" {
		t.Skip("helper process for tests that use strace")
	}
	if err := serveOnce(t.TempDir()); err != nil {
		t.Fatal(err)
	}
}

// serveOnce serves one blob over HTTP in each of three states: still being written, committed, and unverified after a
// restart. It runs in a child process under strace.
func serveOnce(dir string) error {
	data := blobstoretest.Data(1, tracedSize)
	d := blobstoretest.Digest(data)
	l := piece.Issue(d, tracedSize, 1<<20, "child")
	h := piece.NewHasher(l)
	for i := range l.Count() {
		if err := h.Piece(blobstoretest.Piece(l, data, i)); err != nil {
			return err
		}
	}

	log := slog.New(slog.DiscardHandler)
	s, err := blobstore.Open(blobstore.Default(dir), log)
	if err != nil {
		return err
	}
	p, err := s.OpenPartial(l)
	if err != nil {
		return err
	}
	r, err := p.OpenReader()
	if err != nil {
		return err
	}

	written := make(chan error, 1)
	go func() {
		for i := range l.Count() {
			if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
				written <- err
				return
			}
		}
		written <- nil
	}()

	err = errors.Join(get(r.WriteRange, data), <-written, p.Commit(blobstore.Origin{}), r.Close())
	if err == nil {
		err = getCommitted(s, data)
	}
	p.Close()
	if err = errors.Join(err, s.Close()); err != nil {
		return err
	}

	if s, err = blobstore.Open(blobstore.Default(dir), log); err != nil {
		return err
	}
	return errors.Join(getCommitted(s, data), s.Close())
}

func getCommitted(s *blobstore.Store, data []byte) error {
	b, err := s.Open(blobstoretest.Digest(data))
	if err != nil {
		return err
	}
	r, err := b.NewReader()
	if err != nil {
		return err
	}
	return errors.Join(get(r.WriteRange, data), r.Close(), b.Close())
}

// get serves a blob over HTTP using write, and returns an error unless the client receives the expected bytes.
func get(write func(context.Context, io.Writer, int64, int64) error, want []byte) error {
	var serveErr error
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		w.Header().Set("Content-Type", "application/octet-stream")
		w.Header().Set("Content-Length", strconv.Itoa(len(want)))
		serveErr = write(req.Context(), w, 0, int64(len(want)))
	}))

	resp, err := http.Get(server.URL)
	if err != nil {
		return err
	}
	got, err := io.ReadAll(resp.Body)
	_ = resp.Body.Close()
	server.Close()
	if err == nil && !bytes.Equal(got, want) {
		err = fmt.Errorf("response body (%d bytes) does not match the blob", len(got))
	}
	return errors.Join(err, serveErr)
}

// traceServer runs serveOnce under strace and returns the trace of the given system calls, including file paths.
func traceServer(t *testing.T, calls string) []byte {
	t.Helper()
	strace := needs.Program(t, "strace")
	trace := filepath.Join(t.TempDir(), "trace")
	child := exec.Command(strace, "-f", "-qq", "-y", "-e", "trace="+calls, "-o", trace,
		os.Args[0], "-test.run=^TestStraceHelperProcess$")
	child.Env = append(os.Environ(), tracedEnv+"=1")
	if out, err := child.CombinedOutput(); err != nil {
		t.Fatalf("running the server under strace: %v\n%s", err, out)
	}

	raw, err := os.ReadFile(trace)
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// Commit must sync the blob's directory after renaming the file, or a power failure could undo the rename (P5).
func TestSystemCommitSyncsBlobDirectory(t *testing.T) {
	raw := traceServer(t, "fsync,/^rename")
	hex := blobstoretest.Digest(blobstoretest.Data(1, tracedSize)).Hex()
	renameThenSync := regexp.MustCompile(`rename.*` + hex + `"(?s:.*)fsync\(\d+<.*/` + hex[:2] + `>`)
	if !renameThenSync.Match(raw) {
		t.Errorf("blob directory was not synced after the rename; trace:\n%s", raw)
	}
}

func TestSystemWriteRangeUsesSendfile(t *testing.T) {
	raw := traceServer(t, "sendfile")
	sent := int64(0)
	for _, call := range regexp.MustCompile(`sendfile.*= (\d+)`).FindAllSubmatch(raw, -1) {
		n, _ := strconv.ParseInt(string(call[1]), 10, 64)
		sent += n
	}

	// net/http writes the first 512 bytes of each body together with the headers, without using sendfile.
	if want := int64(3 * (tracedSize - 4096)); sent < want {
		t.Errorf("sendfile sent %d bytes for three %d-byte responses; want at least %d", sent, tracedSize, want)
	}
}

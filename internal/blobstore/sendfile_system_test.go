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
	traced    = 8 << 20                  // bytes of the blob that is served under the trace
	tracedEnv = "PULLONCE_TRACED_SERVER" // is set in the process that strace watches
)

func TestTracedServer(t *testing.T) {
	if os.Getenv(tracedEnv) == "" {
		t.Skip("runs under the trace only")
	}
	if err := serveOnce(t.TempDir()); err != nil {
		t.Fatal(err)
	}
}

// serveOnce serves one blob over HTTP three times: while it arrives, verified, and not yet verified. It runs as the
// child process under the syscall trace.
func serveOnce(dir string) error {
	data := blobstoretest.Data(1, traced)
	d := blobstoretest.Digest(data)
	l := piece.Issue(d, traced, 1<<20, "child")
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
		err = getWhole(s, data)
	}
	p.Close()
	if err = errors.Join(err, s.Close()); err != nil {
		return err
	}
	if s, err = blobstore.Open(blobstore.Default(dir), log); err != nil {
		return err
	}
	return errors.Join(getWhole(s, data), s.Close())
}

func getWhole(s *blobstore.Store, data []byte) error {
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

// get serves a blob over HTTP and compares what a client receives.
func get(write func(context.Context, io.Writer, int64, int64) error, want []byte) error {
	var served error
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		w.Header().Set("Content-Type", "application/octet-stream")
		w.Header().Set("Content-Length", strconv.Itoa(len(want)))
		served = write(req.Context(), w, 0, int64(len(want)))
	}))
	resp, err := http.Get(server.URL)
	if err != nil {
		return err
	}
	got, err := io.ReadAll(resp.Body)
	_ = resp.Body.Close()
	server.Close()
	if err == nil && !bytes.Equal(got, want) {
		err = fmt.Errorf("client got %d bytes that differ", len(got))
	}
	return errors.Join(err, served)
}

// traceServer runs serveOnce under strace, and returns a line for each of these system calls, with its paths.
func traceServer(t *testing.T, calls string) []byte {
	t.Helper()
	strace := needs.Program(t, "strace")
	trace := filepath.Join(t.TempDir(), "trace")
	child := exec.Command(strace, "-f", "-qq", "-y", "-e", "trace="+calls, "-o", trace,
		os.Args[0], "-test.run=^TestTracedServer$")
	child.Env = append(os.Environ(), tracedEnv+"=1")
	if out, err := child.CombinedOutput(); err != nil {
		t.Fatalf("server under strace: %v\n%s", err, out)
	}
	raw, err := os.ReadFile(trace)
	if err != nil {
		t.Fatal(err)
	}
	return raw
}

// Until its directory is synced, a power cut can undo the rename that has committed a blob (P5).
func TestSystemACommitSyncsTheDirectoryOfTheBlob(t *testing.T) {
	raw := traceServer(t, "fsync,/^rename")
	hex := blobstoretest.Digest(blobstoretest.Data(1, traced)).Hex()
	renameThenSync := regexp.MustCompile(`rename.*` + hex + `"(?s:.*)fsync\(\d+<.*/` + hex[:2] + `>`)
	if !renameThenSync.Match(raw) {
		t.Errorf("no fsync of the blob's directory follows the rename:\n%s", raw)
	}
}

func TestSystemTheKernelSendsBlobsFromTheFile(t *testing.T) {
	raw := traceServer(t, "sendfile")
	sent := int64(0)
	for _, call := range regexp.MustCompile(`sendfile.*= (\d+)`).FindAllSubmatch(raw, -1) {
		n, _ := strconv.ParseInt(string(call[1]), 10, 64)
		sent += n
	}
	// The first 512 bytes of each response go with its header.
	if least := int64(3 * (traced - 4096)); sent < least {
		t.Errorf("sendfile moved %d bytes of three responses of %d; want at least %d", sent, traced, least)
	}
}

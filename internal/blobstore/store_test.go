package blobstore_test

import (
	"bytes"
	"fmt"
	"log/slog"
	"os"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/test/blobstoretest"
)

// testLogger returns a logger that prints only with -v.
func testLogger(t testing.TB) *slog.Logger {
	return slog.New(slog.NewTextHandler(testLog{t}, &slog.HandlerOptions{Level: slog.LevelDebug}))
}

type testLog struct{ t testing.TB }

func (l testLog) Write(line []byte) (int, error) {
	if testing.Verbose() {
		_, _ = os.Stderr.Write(line)
	}
	return len(line), nil
}

func openStore(t testing.TB, change func(*blobstore.Config)) *blobstore.Store {
	t.Helper()
	return openDir(t, t.TempDir(), change)
}

func openDir(t testing.TB, dir string, change func(*blobstore.Config)) *blobstore.Store {
	t.Helper()
	cfg := blobstore.Default(dir)
	cfg.Issuer = "n1"
	if change != nil {
		change(&cfg)
	}

	s, err := blobstore.Open(cfg, testLogger(t))
	if err != nil {
		t.Fatalf("Open: %v", err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Errorf("Close() = %v; want nil", err)
		}
	})
	return s
}

// pull simulates a download: it writes all pieces of a blob, reads them back and commits the blob.
func pull(t *testing.T, s *blobstore.Store, data []byte) error {
	l := blobstoretest.List(t, data)
	p, err := s.OpenPartial(l)
	if err != nil {
		return err
	}
	defer p.Close()
	r, err := p.OpenReader()
	if err != nil {
		return err
	}
	defer func() { _ = r.Close() }()

	for i := range l.Count() {
		if err := p.WritePiece(i, blobstoretest.Piece(l, data, i)); err != nil {
			return err
		}
	}

	var got bytes.Buffer
	if err := r.WriteRange(t.Context(), &got, 0, r.Size()); err != nil {
		return err
	}
	if !bytes.Equal(got.Bytes(), data) {
		return fmt.Errorf("read %d bytes that do not match the written data", got.Len())
	}
	return p.Commit(blobstore.Origin{})
}

func TestStoreContract(t *testing.T) {
	blobstoretest.Run(t, func(t *testing.T) *blobstore.Store { return openStore(t, nil) })
}

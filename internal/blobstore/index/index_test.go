package index_test

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore/index"
)

func open(t *testing.T, path string) *index.Index {
	t.Helper()
	x, err := index.Open(path, slog.New(slog.DiscardHandler), func() {})
	if err != nil {
		t.Fatalf("Open = %v; want nil", err)
	}
	t.Cleanup(func() { _ = x.Close() })
	return x
}

func TestIndexKeepsValuesAcrossFlushAndRestart(t *testing.T) {
	path := filepath.Join(t.TempDir(), "index.db")
	x := open(t, path)
	check := func(when string) {
		t.Helper()
		for key, want := range map[string]string{"a": "new", "empty": ""} {
			if got := x.Get("bucket", key); got == nil || string(got) != want {
				t.Errorf("%s: Get(%s) = %q; want %q", when, key, got, want)
			}
		}
		for _, key := range []string{"deleted", "never"} {
			if got := x.Get("bucket", key); got != nil {
				t.Errorf("%s: Get(%s) = %q; want nil", when, key, got)
			}
		}
	}

	x.Put("bucket", "a", []byte("old"))
	x.Put("bucket", "deleted", []byte("x"))
	if err := x.Flush(); err != nil {
		t.Fatal(err)
	}

	x.Put("bucket", "a", []byte("new"))
	x.Put("bucket", "empty", nil)
	x.Delete("bucket", "deleted")
	check("before Flush")

	if err := x.Flush(); err != nil {
		t.Fatal(err)
	}
	check("after Flush")

	if err := x.Close(); err != nil {
		t.Fatal(err)
	}
	x = open(t, path)
	check("after a restart")

	found := map[string]string{}
	err := x.Each("bucket", func(key string, value []byte) {
		found[key] = string(value)
	})
	if err != nil || len(found) != 2 || found["a"] != "new" {
		t.Errorf(`Each visited %q, error = %v; want map["a":"new" "empty":""], nil`, found, err)
	}
}

func TestIndexUsesMemoryUntilFileCanBeOpened(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "missing")
	x, err := index.Open(filepath.Join(dir, "index.db"), slog.New(slog.DiscardHandler), func() {})
	if err == nil {
		t.Fatal("Open in a missing directory = nil; want an error")
	}

	x.Put("bucket", "a", []byte("value"))
	if err := x.Flush(); !errors.Is(err, index.ErrUnavailable) {
		t.Errorf("Flush = %v; want ErrUnavailable", err)
	}
	if got := x.Get("bucket", "a"); string(got) != "value" {
		t.Errorf(`Get after a failed Flush = %q; want "value"`, got)
	}

	if err := os.Mkdir(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if !x.Reopen() {
		t.Fatal("Reopen = false once the directory exists; want true")
	}

	if err := x.Close(); err != nil {
		t.Fatal(err)
	}
	if got := open(t, filepath.Join(dir, "index.db")).Get("bucket", "a"); string(got) != "value" {
		t.Errorf(`Get after a restart = %q; want "value"`, got)
	}
}

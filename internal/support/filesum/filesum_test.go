package filesum_test

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/support/filesum"
)

func TestSumChangesWithContentOrModTime(t *testing.T) {
	a, b := filepath.Join(t.TempDir(), "a"), filepath.Join(t.TempDir(), "b")
	write := func(path, content string, modified int64) filesum.Sum {
		t.Helper()
		err := errors.Join(os.WriteFile(path, []byte(content), 0o600),
			os.Chtimes(path, time.Time{}, time.Unix(modified, 0)))
		if err != nil {
			t.Fatal(err)
		}
		return filesum.Of(a, b)
	}

	seen := map[filesum.Sum]bool{filesum.Of(a, b): true}
	for _, change := range []struct{ path, content string }{{a, ""}, {a, "old"}, {a, "new"}, {b, "old"}, {b, "new"}} {
		sum := write(change.path, change.content, 1)
		if seen[sum] {
			t.Errorf("checksum after writing %+v matches an earlier checksum; want a new value", change)
		}
		seen[sum] = true

		if write(change.path, change.content, 2) == sum {
			t.Errorf("checksum did not change after rewriting %+v with a later modification time", change)
		}
		if write(change.path, change.content, 1) != sum {
			t.Errorf("checksum differs after restoring %+v and its modification time; want the original value", change)
		}
	}
}

func TestSumTreatsPipeAsMissingFile(t *testing.T) {
	pipe := filepath.Join(t.TempDir(), "pipe")
	missing := filesum.Of(pipe)
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	if got := filesum.Of(pipe); got != missing {
		t.Errorf("checksum of a named pipe = %x; want %x, as for a missing file", got, missing)
	}
}

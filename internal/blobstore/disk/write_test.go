package disk

import (
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"testing"
)

func TestWriteAtWritesPartsInOrder(t *testing.T) {
	want := make([]byte, 100_003)
	for i := range want {
		want[i] = byte(i * 31)
	}

	// Try several part sizes. The smallest sizes produce more parts than a single system call accepts.
	for _, size := range []int{1, 37, 4096, len(want)} {
		parts := slices.Collect(slices.Chunk(want[:min(len(want), 3000*size)], size))
		path := filepath.Join(t.TempDir(), "data")
		f, err := os.Create(path)
		if err != nil {
			t.Fatal(err)
		}

		if err := (Kernel{}).WriteAt(f, 10, parts...); err != nil {
			t.Fatalf("WriteAt of %d parts = %v; want nil", len(parts), err)
		}
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}

		got, err := os.ReadFile(path)
		if err != nil || !bytes.Equal(got[10:], slices.Concat(parts...)) {
			t.Errorf("file does not match the %d parts of %d bytes passed to WriteAt (read error: %v)",
				len(parts), size, err)
		}
	}
}

func TestSkippingBytesDoesNotModifyInput(t *testing.T) {
	parts := [][]byte{[]byte("abc"), []byte("de"), []byte("f")}
	for n, want := range []string{"abcdef", "bcdef", "cdef", "def", "ef", "f", ""} {
		if got := string(slices.Concat(skip(parts, n)...)); got != want {
			t.Errorf("skip(parts, %d) = %q; want %q", n, got, want)
		}
	}

	if got := string(slices.Concat(parts...)); got != "abcdef" {
		t.Errorf(`parts after skip = %q; want "abcdef"`, got)
	}
}

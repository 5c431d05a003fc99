package registryapi_test

import (
	"context"
	"io"
	"os"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
)

// fileBlob is a blob backed by a file, like a complete blob in the blob store.
type fileBlob struct {
	file *os.File
	size int64
}

func openFile(t testing.TB, path string) *os.File {
	t.Helper()
	file, err := os.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	return file
}

func (b *fileBlob) Size() int64                                      { return b.size }
func (b *fileBlob) Ready(ctx context.Context, _ []mirror.Span) error { return ctx.Err() }
func (b *fileBlob) Close() error                                     { return b.file.Close() }

func (b *fileBlob) WriteRange(_ context.Context, w io.Writer, off, n int64) error {
	if _, err := b.file.Seek(off, io.SeekStart); err != nil {
		return err
	}
	if off+n == b.size { // exercise io.Copy as well as io.CopyN, because both must use sendfile
		_, err := io.Copy(w, b.file)
		return err
	}
	_, err := io.CopyN(w, b.file, n)
	return err
}

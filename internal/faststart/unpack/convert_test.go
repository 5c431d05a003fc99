package unpack_test

import (
	"archive/tar"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"testing"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"

	"github.com/pullonce/pullonce/internal/faststart/erofs"
	"github.com/pullonce/pullonce/internal/faststart/unpack"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/testsize"
)

// The tests in cmd/p2pengine/snapshotter also mount converted images and compare them with containerd's output.

// A memoryFile is an in-memory implementation of erofs.File.
type memoryFile struct{ bytes.Buffer }

func (f *memoryFile) ReadAt(p []byte, off int64) (int, error) { return copy(p, f.Bytes()[off:]), nil }

func (f *memoryFile) WriteAt(p []byte, off int64) (int, error) { return copy(f.Bytes()[off:], p), nil }

const maxImageBytes = 32 << 20

func convert(ctx context.Context, r io.Reader, size int) (p2pengineapi.Layer, []byte, error) {
	var image, scratch memoryFile
	layer, err := unpack.Convert(ctx, erofs.NewWriter(&image, &scratch, maxImageBytes), r, int64(size))
	return layer, image.Bytes(), err
}

func smallArchive() []byte {
	var b bytes.Buffer
	w := tar.NewWriter(&b)
	for i, text := range []string{"short", strings.Repeat("long and repetitive ", 20_000)} {
		_ = w.WriteHeader(&tar.Header{
			Name:       fmt.Sprint("dir/", i),
			Size:       int64(len(text)),
			PAXRecords: map[string]string{"SCHILY.xattr.user.a": "b"},
		})
		_, _ = io.WriteString(w, text)
	}

	_ = w.WriteHeader(&tar.Header{Typeflag: tar.TypeLink, Name: "link", Linkname: "dir/0"})
	_ = w.Close()
	return append(b.Bytes(), make([]byte, 10_240)...) // GNU tar pads its archives
}

func gzipped(data []byte) []byte {
	var b bytes.Buffer
	w := gzip.NewWriter(&b)
	_, _ = w.Write(data)
	_ = w.Close()
	return b.Bytes()
}

func TestConvertOutputIsIndependentOfCompression(t *testing.T) {
	archive := smallArchive()
	encoder, _ := zstd.NewWriter(nil)
	_, want, _ := convert(t.Context(), bytes.NewReader(archive), len(archive))

	for name, blob := range map[string][]byte{
		"uncompressed":              archive,
		"gzip":                      gzipped(archive),
		"multi-member gzip":         append(gzipped(archive[:700]), gzipped(archive[700:])...),
		"zstd":                      encoder.EncodeAll(archive, nil),
		"zstd with skippable frame": encoder.EncodeAll(archive, []byte("\x50\x2a\x4d\x18\x01\x00\x00\x00x")),
	} {
		layer, image, err := convert(t.Context(), bytes.NewReader(blob), len(blob))
		if err != nil || layer.DiffID != oci.FromBytes(oci.SHA256, archive) || !bytes.Equal(image, want) {
			t.Errorf("%s: Convert() = %+v, %v; want the same diff ID and image as for the uncompressed archive",
				name, layer, err)
		}
		if layer.Size != int64(len(image)) || len(image) > len(archive)/8 {
			t.Errorf("%s: Size = %d, image length = %d; want them equal and at most 1/8 of the archive size",
				name, layer.Size, len(image))
		}
	}
}

// infiniteArchive returns an infinite tar stream. Entry i has the header returned by header(i) and contains zeros.
func infiniteArchive(t *testing.T, header func(i int) tar.Header) io.Reader {
	r, pipe := io.Pipe()
	t.Cleanup(func() { _ = r.Close() })

	go func() {
		w := tar.NewWriter(pipe)
		zeros := make([]byte, 1<<20)
		var err error
		for i := 0; err == nil; i++ {
			h := header(i)
			err = w.WriteHeader(&h)
			for left := h.Size; left > 0 && err == nil; left -= int64(len(zeros)) {
				_, err = w.Write(zeros[:min(left, int64(len(zeros)))])
			}
		}
		_ = pipe.CloseWithError(err)
	}()

	return r
}

func TestConvertEnforcesResourceLimits(t *testing.T) {
	const claimedSize = 100 << 20 // large enough that the compression ratio limit is not reached first
	longName := strings.Repeat("n", 240)
	for _, c := range []struct {
		reason string
		size   int
		header func(int) tar.Header
	}{
		{"compressed size", 1000, func(int) tar.Header { return tar.Header{Name: "zeros", Size: 1 << 50} }},
		{"image is too large", claimedSize, func(i int) tar.Header {
			return tar.Header{Name: fmt.Sprint(i), Size: 4000}
		}},
		{"names or extended attributes exceed", claimedSize, func(i int) tar.Header {
			return tar.Header{
				Name:       fmt.Sprint(i),
				PAXRecords: map[string]string{"SCHILY.xattr.user.a": strings.Repeat("v", 500_000)},
			}
		}},
		{"directories without their own tar entry", claimedSize, func(i int) tar.Header {
			return tar.Header{Name: fmt.Sprint(i, longName, "/a")}
		}},
	} {
		_, image, err := convert(t.Context(), infiniteArchive(t, c.header), c.size)
		if !errors.Is(err, unpack.ErrRejected) ||
			!strings.Contains(err.Error(), c.reason) || len(image) > maxImageBytes {
			t.Errorf("Convert() = %v after writing %d bytes; want ErrRejected containing %q", err, len(image), c.reason)
		}
	}
}

// A repeatReader returns the same data in an infinite loop.
type repeatReader struct {
	data   []byte
	offset int
}

func (r *repeatReader) Read(p []byte) (int, error) {
	n := copy(p, r.data[r.offset:])
	r.offset = (r.offset + n) % len(r.data)
	return n, nil
}

func TestConvertRejectsTooManyEntries(t *testing.T) {
	if !testsize.Long() {
		t.Skip("skipping slow test that parses half a million headers; run make test-long")
	}

	var header bytes.Buffer
	if err := tar.NewWriter(&header).WriteHeader(&tar.Header{Name: "empty"}); err != nil {
		t.Fatal(err)
	}

	_, _, err := convert(t.Context(), &repeatReader{data: header.Bytes()}, 100<<20)
	if !errors.Is(err, unpack.ErrRejected) || !strings.Contains(err.Error(), "entries") {
		t.Errorf("Convert() = %v; want ErrRejected for too many entries", err)
	}
}

// sparseArchive returns an archive with one file that is a hole of size bytes, in GNU tar's sparse format 1.0.
func sparseArchive(t *testing.T, name string, size int64) []byte {
	t.Helper()
	sparseMap := make([]byte, 512)
	copy(sparseMap, fmt.Sprintf("1\n%d\n0\n", size))
	// archive/tar does not write GNU.sparse records, so use placeholder names and replace them afterwards.
	records := map[string]string{
		"GNU_sparse.major":    "1",
		"GNU_sparse.minor":    "0",
		"GNU_sparse.name":     name,
		"GNU_sparse.realsize": fmt.Sprint(size),
	}

	var archive bytes.Buffer
	w := tar.NewWriter(&archive)
	if err := w.WriteHeader(&tar.Header{Name: "holes", Size: int64(len(sparseMap)), PAXRecords: records}); err != nil {
		t.Fatal(err)
	}
	_, err := w.Write(sparseMap)
	if err := errors.Join(err, w.Close()); err != nil {
		t.Fatal(err)
	}

	return bytes.ReplaceAll(archive.Bytes(), []byte("GNU_sparse"), []byte("GNU.sparse"))
}

func TestConvertCountsSparseHolesTowardLimit(t *testing.T) {
	archive := sparseArchive(t, "holes", 1<<30)
	_, _, err := convert(t.Context(), bytes.NewReader(archive), len(archive))
	if !errors.Is(err, unpack.ErrRejected) || !strings.Contains(err.Error(), "compressed size") {
		t.Errorf("Convert() = %v; want ErrRejected for exceeding the compression ratio limit", err)
	}
}

// archive/tar rejects NUL bytes in file names, except in the names of sparse files.
func TestConvertRejectsNULInFileName(t *testing.T) {
	archive := sparseArchive(t, "a\x00b", 1)
	_, _, err := convert(t.Context(), bytes.NewReader(archive), len(archive))
	if !errors.Is(err, unpack.ErrRejected) || !strings.Contains(err.Error(), "NUL byte") {
		t.Errorf("Convert() = %v; want ErrRejected for the NUL byte", err)
	}
}

func TestConvertDoesNotRejectLayerOnTransientError(t *testing.T) {
	archive := smallArchive()
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, _, err := convert(ctx, bytes.NewReader(archive), len(archive))
	if !errors.Is(err, context.Canceled) || errors.Is(err, unpack.ErrRejected) {
		t.Errorf("Convert with a cancelled context = %v; want context.Canceled and not ErrRejected", err)
	}

	readOnly, err := os.Open(os.DevNull)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = readOnly.Close() }()
	_, err = unpack.Convert(t.Context(), erofs.NewWriter(readOnly, readOnly, maxImageBytes), bytes.NewReader(archive),
		int64(len(archive)))
	if err == nil || errors.Is(err, unpack.ErrRejected) {
		t.Errorf("Convert to a read-only file = %v; want an error other than ErrRejected", err)
	}
}

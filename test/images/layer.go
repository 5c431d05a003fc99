package images

import (
	"archive/tar"
	"bufio"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/opencontainers/go-digest"
)

// bufferSize is how many bytes are generated, hashed and written at a time. It is small enough to fit in the CPU cache.
const bufferSize = 256 << 10

// tarBlock is the tar block size in bytes. A single-file archive has three blocks of overhead: a header and a two-block
// trailer.
const tarBlock = 512

// A sink writes a new blob to a temporary file and computes its digest.
type sink struct {
	dir  string
	file *os.File
	hash hash.Hash
	size int64
}

func newSink(dir string) (*sink, error) {
	folder := filepath.Join(dir, "blobs", string(digest.SHA256))
	if err := os.MkdirAll(folder, 0o755); err != nil {
		return nil, err
	}
	file, err := os.CreateTemp(folder, ".new-*")
	if err != nil {
		return nil, err
	}
	return &sink{dir: folder, file: file, hash: sha256.New()}, nil
}

func (s *sink) Write(p []byte) (int, error) {
	n, err := s.file.Write(p)
	s.hash.Write(p[:n])
	s.size += int64(n)
	return n, err
}

// commit closes the temporary file and renames it to the blob's final path. To discard the blob instead, call abandon.
func (s *sink) commit() (Blob, error) {
	d := digest.NewDigest(digest.SHA256, s.hash)
	path := filepath.Join(s.dir, d.Encoded())
	if err := s.file.Close(); err != nil {
		return Blob{}, err
	}
	if err := os.Rename(s.file.Name(), path); err != nil {
		return Blob{}, err
	}
	return Blob{Digest: d, Size: s.size, Path: path}, nil
}

func (s *sink) abandon() {
	_ = s.file.Close()
	_ = os.Remove(s.file.Name())
}

func writeBlob(dir string, data []byte) (Blob, error) {
	s, err := newSink(dir)
	if err != nil {
		return Blob{}, err
	}
	if _, err := s.Write(data); err != nil {
		s.abandon()
		return Blob{}, err
	}
	return s.commit()
}

func writeLayer(ctx context.Context, dir string, l Layer, p Compression) (Blob, error) {
	s, err := newSink(dir)
	if err != nil {
		return Blob{}, err
	}

	var tarBytes byteCount
	diffID, err := pack(ctx, s, l, p, &tarBytes)
	if err != nil {
		s.abandon()
		return Blob{}, err
	}

	b, err := s.commit()
	b.DiffID = diffID
	b.TarBytes = int64(tarBytes)
	return b, err
}

type byteCount int64

func (c *byteCount) Write(p []byte) (int, error) {
	*c += byteCount(len(p))
	return len(p), nil
}

// pack writes the layer to s as a compressed tar archive. It returns the digest of the uncompressed archive and adds
// that archive's size to tarBytes.
func pack(ctx context.Context, s *sink, l Layer, p Compression, tarBytes *byteCount) (digest.Digest, error) {
	buffered := bufio.NewWriterSize(s, bufferSize)
	compressor, err := newCompressor(buffered, p)
	if err != nil {
		return "", err
	}

	archive := io.MultiWriter(tarBytes, compressor)
	var tarHash hash.Hash
	if p != Plain && p != "" {
		tarHash = sha256.New()
		archive = io.MultiWriter(tarHash, archive)
	}

	switch {
	case l.Write != nil:
		err = l.Write(archive)
	case len(l.Files) > 0:
		err = tarFiles(ctx, archive, l)
	default:
		err = tarRandom(ctx, archive, l)
	}
	if err := errors.Join(err, compressor.Close(), buffered.Flush()); err != nil {
		return "", err
	}

	if tarHash == nil {
		tarHash = s.hash
	}
	return digest.NewDigest(digest.SHA256, tarHash), nil
}

type nopCloser struct{ io.Writer }

func (nopCloser) Close() error { return nil }

func newCompressor(w io.Writer, p Compression) (io.WriteCloser, error) {
	switch p {
	case Plain, "":
		return nopCloser{w}, nil
	case Gzip:
		return gzip.NewWriterLevel(w, gzip.BestSpeed)
	case GzipStored:
		return gzip.NewWriterLevel(w, gzip.NoCompression)
	case Zstd:
		return zstd.NewWriter(w, zstd.WithEncoderLevel(zstd.SpeedFastest), zstd.WithEncoderConcurrency(1))
	}
	return nil, fmt.Errorf("unknown compression %q", string(p))
}

// tarRandom writes a tar archive that contains a single file of random data. The archive is padded with zeros to
// exactly l.Size bytes.
func tarRandom(ctx context.Context, w io.Writer, l Layer) error {
	content := l.Size/tarBlock*tarBlock - 3*tarBlock
	if content <= 0 {
		return fmt.Errorf("layer size %d is below the minimum of %d bytes", l.Size, 4*tarBlock)
	}

	t := tar.NewWriter(w)
	header := &tar.Header{
		Name:    fmt.Sprintf("data/random-%d", l.Seed),
		Mode:    0o644,
		Size:    content,
		ModTime: time.Unix(0, 0),
		Format:  tar.FormatGNU,
	}
	if err := t.WriteHeader(header); err != nil {
		return err
	}

	if err := writeRandom(ctx, t, l.Seed, content); err != nil {
		return err
	}
	if err := t.Close(); err != nil {
		return err
	}

	_, err := w.Write(make([]byte, l.Size%tarBlock))
	return err
}

func writeRandom(ctx context.Context, w io.Writer, seed uint64, n int64) error {
	var key [32]byte
	binary.LittleEndian.PutUint64(key[:], seed)
	random := rand.NewChaCha8(key)

	buf := make([]byte, bufferSize)
	for n > 0 {
		if err := ctx.Err(); err != nil {
			return err
		}
		part := buf[:min(n, bufferSize)]
		_, _ = random.Read(part) // never fails
		if _, err := w.Write(part); err != nil {
			return err
		}
		n -= int64(len(part))
	}
	return nil
}

// tarFiles writes a tar archive of the file trees listed in l.Files. It skips duplicates and anything that is not a
// regular file, directory or symbolic link.
func tarFiles(ctx context.Context, w io.Writer, l Layer) error {
	t := tar.NewWriter(w)
	seen := map[string]bool{}
	sorted := slices.Clone(l.Files)
	slices.Sort(sorted)

	for _, root := range sorted {
		if l.Parents {
			if err := tarParents(t, root, seen); err != nil {
				return err
			}
		}

		err := filepath.WalkDir(root, func(path string, _ fs.DirEntry, err error) error {
			if err != nil {
				return err
			}
			if err := ctx.Err(); err != nil {
				return err
			}

			if seen[path] {
				return nil
			}
			seen[path] = true
			return tarFile(t, path)
		})
		if err != nil {
			return err
		}
	}

	return t.Close()
}

// tarParents writes entries for the parent directories of path, outermost first. It uses the seen map to skip
// duplicates.
func tarParents(t *tar.Writer, path string, seen map[string]bool) error {
	dir := filepath.Dir(path)
	if seen[dir] || dir == filepath.Dir(dir) {
		return nil
	}

	seen[dir] = true
	if err := tarParents(t, dir, seen); err != nil {
		return err
	}
	return tarFile(t, dir)
}

func tarFile(t *tar.Writer, path string) error {
	info, err := os.Lstat(path)
	if err != nil {
		return err
	}

	target := ""
	switch {
	case info.Mode().IsRegular(), info.IsDir():
	case info.Mode()&fs.ModeSymlink != 0:
		if target, err = os.Readlink(path); err != nil {
			return err
		}
	default:
		return nil
	}

	header, err := tar.FileInfoHeader(info, target)
	if err != nil {
		return err
	}
	name, err := filepath.Abs(path)
	if err != nil {
		return err
	}

	header.Name = strings.TrimPrefix(filepath.ToSlash(name), "/")
	if info.IsDir() {
		header.Name += "/"
	}
	header.Uname = ""
	header.Gname = ""
	if err := t.WriteHeader(header); err != nil {
		return err
	}

	if !info.Mode().IsRegular() {
		return nil
	}
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }()
	if _, err := io.CopyN(t, file, header.Size); err != nil {
		return fmt.Errorf("read %s: %w", path, err)
	}
	return nil
}

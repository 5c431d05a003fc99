// Package archive exports and imports images as tar files in the OCI image layout.
//
// Start with [Export.Add] and [Import.Run]. Both directions validate first. An [Export] reads all manifests before
// writing any output. An [Import] stores the archive's files, but adds them to repositories only after verifying that
// the archive is complete. Both stream blobs and keep only digests and names in memory. Neither is safe for concurrent
// use.
//
// A [Backup] and a [Restore] transfer the same files together with the catalog.
//
// Package rollout resolves names and sets the tags and pins of imported images.
package archive

import (
	"archive/tar"
	"bufio"
	"bytes"
	"compress/gzip"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path"
	"slices"
	"strings"

	"github.com/klauspost/compress/zstd"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// These limits bound memory use during an import. They also apply to exports.
const (
	maxFiles      = 500_000
	maxIndexBytes = 32 << 20 // about 80,000 names
	// maxPadding limits how much trailing data an import reads after the end of the tar archive.
	maxPadding = 16 << 20
)

// An index is the content of index.json.
type index struct {
	SchemaVersion int     `json:"schemaVersion"`
	MediaType     string  `json:"mediaType,omitempty"`
	Manifests     []entry `json:"manifests"`
}

// An entry is an image in index.json.
type entry struct {
	MediaType   string     `json:"mediaType"`
	Digest      oci.Digest `json:"digest"`
	Size        int64      `json:"size"`
	Annotations struct {
		// Ref is a full name or only a tag, depending on the tool.
		Ref string `json:"org.opencontainers.image.ref.name,omitempty"`
		// Name is the full name, as containerd and Docker write it.
		Name string `json:"io.containerd.image.name,omitempty"`
		// Omitted is a comma-separated list of the platform manifest digests that the export deliberately skipped.
		Omitted string `json:"io.github.pullonce.omitted,omitempty"`
		// Private is "true" for a hosted image from a farm with access control.
		Private string `json:"io.github.pullonce.private,omitempty"`
	} `json:"annotations"`
}

// UnmarshalJSON implements json.Unmarshaler. It rejects an entry without a digest immediately, so that an index with
// millions of empty entries cannot exhaust memory.
func (e *entry) UnmarshalJSON(raw []byte) error {
	type plain entry
	if err := json.Unmarshal(raw, (*plain)(e)); err != nil {
		return err
	}
	if e.Digest.IsZero() {
		return errors.New("an image in the archive's index has no digest")
	}
	return nil
}

func (e entry) descriptor() oci.Descriptor {
	return oci.Descriptor{MediaType: e.MediaType, Digest: e.Digest, Size: e.Size}
}

// name returns the repository and the tag of e. Each may be "".
func (e entry) name() (repository, tag string) {
	text := e.Annotations.Name
	if text == "" {
		text = e.Annotations.Ref
		if !strings.ContainsAny(text, "/:@") {
			return "", text
		}
	}

	text, _, hasDigest := strings.Cut(text, "@")
	if colon := strings.LastIndex(text, ":"); colon > strings.LastIndex(text, "/") {
		return text[:colon], text[colon+1:]
	}
	if hasDigest {
		return text, ""
	}
	return text, "latest"
}

// partsOf returns the manifests and blobs that m references. An index may reference blobs, as in BuildKit caches.
func partsOf(m oci.Manifest) (manifests, blobs []oci.Descriptor) {
	blobs = m.Blobs()
	for _, d := range m.Manifests {
		if slices.Contains(oci.ManifestTypes(), d.MediaType) {
			manifests = append(manifests, d)
		} else {
			blobs = append(blobs, d)
		}
	}
	return manifests, blobs
}

func invalid(format string, args ...any) error {
	return fmt.Errorf("%w archive: %w", imageapi.ErrInvalid, fmt.Errorf(format, args...))
}

// A checkedReader records errors from reading the archive, so that the caller can distinguish a damaged archive from a
// disk error.
type checkedReader struct {
	io.Reader
	err error
}

func (r *checkedReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		r.err = unreadable(err)
	}
	return n, err
}

func unreadable(err error) error {
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return invalid("the file is truncated")
	}
	return invalid("the file is damaged or not a tar file: %w", err)
}

// readLayout reads a tar file, which may be compressed. It passes each blob to store and returns the entries in
// index.json. File names from the archive are never used as paths on disk, and links are skipped.
func readLayout(packed io.Reader, store func(d oci.Digest, size int64, content io.Reader) error) ([]entry, error) {
	r, err := decompressed(packed)
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Close() }()

	var found *index
	err = eachFile(tar.NewReader(r), maxFiles, func(name string, size int64, content io.Reader) (err error) {
		if d, isBlob := oci.ParseLayoutPath(name); isBlob {
			err = store(d, size, content)
		} else if name == oci.LayoutIndexFile {
			found, err = readIndex(content, size)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	if _, err := io.Copy(io.Discard, io.LimitReader(r, maxPadding)); err != nil { // verifies gzip's trailing checksum
		return nil, unreadable(err)
	}
	if found == nil {
		return nil,
			invalid("%s is missing, "+
				"so the archive is incomplete or not an OCI layout (docker save needs Docker 25 or later)",
				oci.LayoutIndexFile)
	}

	return found.Manifests, nil
}

// eachFile calls visit for each of the remaining regular files. It fails if there are more than limit entries.
func eachFile(files *tar.Reader, limit int, visit func(name string, size int64, content io.Reader) error) error {
	for count := 0; ; count++ {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return unreadable(err)
		}

		if count == limit {
			return invalid("the archive contains more than %d files", limit)
		}
		if header.Typeflag != tar.TypeReg {
			continue
		}

		content := &checkedReader{Reader: files}
		err = visit(path.Clean(header.Name), header.Size, content)
		if content.err != nil {
			return content.err
		}
		if err != nil {
			return err
		}
	}
}

// decompressed returns a reader that decompresses gzip or zstd data from r. It rejects xz and passes any other data
// through unchanged.
func decompressed(r io.Reader) (io.ReadCloser, error) {
	buffered := bufio.NewReaderSize(r, 64<<10)
	magic, _ := buffered.Peek(6)
	switch {
	case bytes.HasPrefix(magic, []byte("\x1f\x8b")):
		unpacked, err := gzip.NewReader(buffered)
		if err != nil {
			return nil, unreadable(err)
		}
		return unpacked, nil
	case bytes.HasPrefix(magic, []byte("\x28\xb5\x2f\xfd")):
		unpacked, err := zstd.NewReader(buffered, zstd.WithDecoderConcurrency(1), zstd.WithDecoderMaxWindow(128<<20))
		if err != nil {
			return nil, err
		}
		return unpacked.IOReadCloser(), nil
	case bytes.HasPrefix(magic, []byte("\xfd7zXZ\x00")):
		return nil, invalid("the file is compressed with xz: run xz --decompress --stdout FILE | p2pctl image import -")
	}
	return io.NopCloser(buffered), nil
}

func readIndex(r io.Reader, size int64) (*index, error) {
	if size > maxIndexBytes {
		return nil, invalid("%s is larger than %d bytes", oci.LayoutIndexFile, maxIndexBytes)
	}

	raw, err := io.ReadAll(r)
	if err != nil {
		return nil, err
	}

	found := &index{}
	if err := json.Unmarshal(raw, found); err != nil {
		return nil, invalid("%s: %w", oci.LayoutIndexFile, err)
	}
	return found, nil
}

package archive

import (
	"archive/tar"
	"context"
	"encoding/json"
	"fmt"
	"io"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/tarfile"
)

// Write writes the archive. index.json comes last, so that no tool mistakes the output of a failed Write for a complete
// archive. Write omits an image from AddStored if it has been removed or blocked since, and Summary then excludes it.
func (x *Export) Write(ctx context.Context, w io.Writer) error {
	if _, err := x.index(); err != nil { // fail before writing a large archive
		return err
	}

	out := tar.NewWriter(w)
	if err := writeSmallFile(out, oci.LayoutFile, []byte(oci.LayoutVersion)); err != nil {
		return err
	}

	var complete []exported
	for _, e := range x.exported {
		isWithdrawn, err := x.writeImage(ctx, out, e)
		if err != nil {
			return err
		}
		if !isWithdrawn {
			complete = append(complete, e)
		}
	}
	x.exported = complete

	names, err := x.index()
	if err != nil {
		return err
	}
	if err := writeSmallFile(out, oci.LayoutIndexFile, names); err != nil {
		return err
	}
	return out.Close()
}

// index returns the content of index.json, or oci.ErrTooLarge if the archive could not be imported.
func (x *Export) index() ([]byte, error) {
	entries := make([]entry, 0, len(x.exported))
	for _, e := range x.exported {
		entries = append(entries, e.entry)
	}
	names, err := marshalIndex(entries)
	if err != nil {
		return nil, err
	}

	const otherFiles = 2
	if len(names) > maxIndexBytes || len(x.files)+otherFiles > maxFiles {
		return nil, fmt.Errorf(
			"%w: an archive of %d images and %d files would be too large to import; export fewer images",
			oci.ErrTooLarge, len(entries), len(x.files))
	}
	return names, nil
}

func marshalIndex(entries []entry) ([]byte, error) {
	return json.Marshal(index{SchemaVersion: 2, MediaType: oci.MediaTypeOCIIndex, Manifests: entries})
}

// writeImage writes those files of e that the archive lacks. It stops early if the image has been withdrawn. Later
// images then read any files that they share with it from their own repositories.
func (x *Export) writeImage(ctx context.Context, out *tar.Writer, e exported) (isWithdrawn bool, _ error) {
	reading := ctx
	if e.isStored {
		reading = hosted.CaughtUp(ctx)
	}

	for _, f := range e.files {
		if f.isWritten {
			continue
		}

		w := &lazyMember{out: out, header: fileHeader(oci.LayoutPath(f.digest), f.size)}
		err := x.writeFile(reading, w, e.source, f)
		if err != nil && !w.hasBegun && e.isStored && x.isWithdrawn(ctx, e, f) {
			return true, nil
		}
		if err != nil {
			return false, fmt.Errorf("export %s: read %s: %w", e.image, f.digest, err)
		}
		f.isWritten = true
	}
	return false, nil
}

// isWithdrawn reports whether AddStored would now skip e, or its file f. It consults the catalog, because a lost file
// must fail the export instead.
func (x *Export) isWithdrawn(ctx context.Context, e exported, f *file) bool {
	t, err := x.treeOf(ctx, e.image, e.source, nil)
	if err != nil {
		return isSkippable(err)
	}
	return !t.seen[f.digest]
}

// writeFile fetches one blob or manifest from source, and writes it to w.
func (x *Export) writeFile(ctx context.Context, w *lazyMember, source oci.Repository, f *file) error {
	if f.mediaType == "" {
		if err := x.Images.WriteBlob(ctx, w, source, oci.Descriptor{Digest: f.digest, Size: f.size}); err != nil {
			return err
		}
		return w.begin() // the blob may be empty
	}

	// Other nodes need a current authorization to fetch private blobs. Authorizations expire after a few minutes, so
	// renew this one before writing the manifest's blobs.
	if err := x.Images.Allow(ctx, source, f.digest); err != nil {
		return err
	}

	_, raw, err := x.manifest(ctx, source, f.digest)
	if err != nil {
		return err
	}
	_, err = w.Write(raw)
	return err
}

// A lazyMember is a file in a tar archive. It delays its header until there is data, so that it can still be omitted.
type lazyMember struct {
	out      *tar.Writer
	header   *tar.Header
	hasBegun bool
	written  int64
}

func (m *lazyMember) begin() error {
	if m.hasBegun {
		return nil
	}
	m.hasBegun = true
	return m.out.WriteHeader(m.header)
}

// Write implements io.Writer.
func (m *lazyMember) Write(p []byte) (int, error) {
	if err := m.begin(); err != nil {
		return 0, err
	}
	n, err := m.out.Write(p)
	m.written += int64(n)
	return n, err
}

// abandon fills the rest of the file with zeros, if it has begun. It returns the error of any earlier write.
func (m *lazyMember) abandon() error {
	if !m.hasBegun {
		return nil
	}
	return tarfile.Pad(m.out, m.header.Size-m.written)
}

func fileHeader(name string, size int64) *tar.Header {
	return &tar.Header{Typeflag: tar.TypeReg, Name: name, Size: size, Mode: 0o644}
}

func writeSmallFile(out *tar.Writer, name string, content []byte) error {
	if err := out.WriteHeader(fileHeader(name, int64(len(content)))); err != nil {
		return err
	}
	_, err := out.Write(content)
	return err
}

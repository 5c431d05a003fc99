package archive

import (
	"archive/tar"
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"io"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// maxPasses limits how often a backup reads the catalog.
const maxPasses = 10

// A Backup writes the catalog and the files of its images. Set the exported fields, and call Start and then Write
// once, on a server.
//
// Unlike an Export, it finds an image's files in the catalog instead of reading the manifests, so that an image costs
// no I/O if the client already has it. It also keeps what is left of an incomplete image, because a restore takes the
// names from the catalog and needs no complete images.
type Backup struct {
	// Export reads the files. No images must be added to it.
	Export Export
	// Snapshot returns the latest catalog, in the form of a backup.
	Snapshot func(ctx context.Context) (catalog.View, error)
	// Have holds the sizes of the files that the client has. Write adds the files that it sends.
	Have map[oci.Digest]int64

	pass   *pass              // the current one
	failed map[oci.Image]bool // files that could not be read, by repository and digest
}

// A pass holds the result of saving the images of one snapshot.
type pass struct {
	view          catalog.View
	record        imageapi.BackupRecord
	entries       []entry
	listed        map[oci.Digest]bool // the set of record.Blobs
	hasNewFailure bool
}

// Start reads the catalog, so that the caller can report an error before any output.
func (b *Backup) Start(ctx context.Context) error {
	b.failed = map[oci.Image]bool{}
	if b.Have == nil {
		b.Have = map[oci.Digest]int64{}
	}
	return b.startPass(ctx)
}

// Write writes a tar file with the missing blobs, followed by the catalog, the record and index.json. A blob that does
// not match its digest is a placeholder for a read that failed, and the client must discard it.
//
// Nothing stops the farm from deleting a file while the backup runs. If a file cannot be read, Write therefore starts
// again from the latest catalog, which needs only the files that were pushed in the meantime. An image that is still
// listed but still unreadable is recorded as missing.
func (b *Backup) Write(ctx context.Context, w io.Writer) error {
	buffer := bufio.NewWriterSize(w, 256<<10)
	out := tar.NewWriter(buffer)

	for n := 1; ; n++ {
		for _, image := range b.Export.Registry.Contents(b.pass.view) {
			if err := b.writeImage(hosted.CaughtUp(ctx), out, image); err != nil {
				return err
			}
		}
		if !b.pass.hasNewFailure || n == maxPasses {
			break
		}
		if err := b.startPass(ctx); err != nil {
			return err
		}
	}

	if err := b.pass.writeMetadata(out); err != nil {
		return err
	}
	if err := out.Close(); err != nil {
		return err
	}
	return buffer.Flush()
}

// startPass reads the latest catalog.
func (b *Backup) startPass(ctx context.Context) (err error) {
	b.pass = &pass{entries: []entry{}, listed: map[oci.Digest]bool{}}
	b.pass.record.Time = time.Now().UTC()
	b.pass.view, err = b.Snapshot(ctx)
	return err
}

// writeImage writes the files of image that the client lacks, and adds the image to the current pass. It returns an
// error only if the backup cannot continue.
func (b *Backup) writeImage(ctx context.Context, out *tar.Writer, image oci.Image) error {
	p := b.pass
	t, isBlocked := b.Export.listedTree(p.view, image)

	var failure error
	for _, f := range t.files {
		if size, ok := b.Have[f.digest]; !ok || size != f.size {
			readErr, err := b.writeFile(ctx, out, t.source, f)
			if err != nil {
				return err
			}
			if readErr != nil {
				key := oci.Image{Repository: t.source, Digest: f.digest}
				p.hasNewFailure = p.hasNewFailure || !b.failed[key]
				b.failed[key] = true
				failure = readErr
				continue
			}
			b.Have[f.digest] = f.size
		}

		if !p.listed[f.digest] {
			p.listed[f.digest] = true
			p.record.Blobs = append(p.record.Blobs, f.digest)
		}
	}

	switch {
	case failure != nil:
		p.record.Missing = append(p.record.Missing, imageapi.MissingImage{Name: image, Error: failure.Error()})
	case isBlocked:
		p.record.Blocked = append(p.record.Blocked, image)
	default:
		p.record.Images++
		p.entries = append(p.entries, b.Export.entryOf(t, image))
	}
	return nil
}

// writeFile writes one file. If the farm cannot supply it, writeFile returns readErr and leaves out usable.
func (b *Backup) writeFile(ctx context.Context, out *tar.Writer, source oci.Repository, f file) (readErr, err error) {
	w := &lazyMember{out: out, header: fileHeader(oci.LayoutPath(f.digest), f.size)}
	if readErr = b.Export.writeFile(ctx, w, source, &f); readErr == nil {
		return nil, nil
	}
	if err := w.abandon(); err != nil {
		return nil, err
	}
	return readErr, context.Cause(ctx)
}

// listedTree returns the files that v lists for a hosted or imported image, and reports whether any part of the image
// is blocked. The tree omits the blocked parts, and any files that only they need.
func (x *Export) listedTree(v catalog.View, image oci.Image) (t *tree, isBlocked bool) {
	t = &tree{source: x.Registry.StorageOf(image.Repository), seen: map[oci.Digest]bool{}}
	for queue := []oci.Digest{image.Digest}; len(queue) > 0; queue = queue[1:] {
		d := queue[0]
		if t.seen[d] {
			continue
		}
		t.seen[d] = true

		if x.Images.IsBlocked(t.source, d) {
			isBlocked = true
		} else if m, ok := v.Manifest(t.source.Path, d); ok {
			t.files = append(t.files, file{digest: d, size: m.Descriptor.Size, mediaType: m.Descriptor.MediaType})
			queue = append(queue, m.Blobs...)
		} else if link, ok := v.RepoLink(t.source.Path, d); ok {
			t.files = append(t.files, file{digest: d, size: link.Size})
		}
	}
	return t, isBlocked
}

// writeMetadata writes all files other than blobs.
func (p *pass) writeMetadata(out *tar.Writer) error {
	var saved bytes.Buffer
	if _, err := p.view.WriteTo(&saved); err != nil {
		return err
	}
	p.record.Catalog = oci.FromBytes(oci.SHA256, saved.Bytes())
	if p.view.Written() {
		p.record.Lineage = p.view.Replaced()
	}

	names, err := marshalIndex(p.entries)
	if err != nil {
		return err
	}
	p.record.Index = oci.FromBytes(oci.SHA256, names)
	record, err := json.Marshal(p.record)
	if err != nil {
		return err
	}

	if err := writeSmallFile(out, imageapi.BackupCatalogFile, saved.Bytes()); err != nil {
		return err
	}
	if err := writeSmallFile(out, imageapi.BackupRecordFile, record); err != nil {
		return err
	}
	return writeSmallFile(out, oci.LayoutIndexFile, names)
}

package testfarm

import (
	"archive/tar"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"maps"
	"os"
	"slices"
	"testing"

	"github.com/opencontainers/go-digest"
	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/images"
)

// A Layout maps the file names in an OCI image layout to their contents.
type Layout map[string][]byte

func PathInLayout(d digest.Digest) string { return "blobs/sha256/" + d.Encoded() }

// LayoutOf returns an OCI layout that contains only the given image. ref sets the ref.name annotation and may be empty.
func LayoutOf(t *testing.T, i *images.Image, ref string) Layout {
	t.Helper()
	l := Layout{}
	for _, b := range i.Blobs() {
		raw, err := os.ReadFile(b.Path)
		NoError(t, err)
		l[PathInLayout(b.Digest)] = raw
	}
	for _, m := range i.Manifests() {
		l[PathInLayout(m.Digest)] = m.Raw
	}

	return l.WithIndex(t, NamedAs(i, ref))
}

func NamedAs(i *images.Image, ref string) v1.Descriptor {
	d := i.Descriptor
	d.Annotations = map[string]string{v1.AnnotationRefName: ref}
	return d
}

func (l Layout) WithIndex(t *testing.T, entries ...v1.Descriptor) Layout {
	t.Helper()
	raw, err := json.Marshal(v1.Index{Manifests: entries})
	NoError(t, err)
	return l.With("index.json", raw)
}

// With returns a copy of l with the named file replaced, or removed if content is nil.
func (l Layout) With(name string, content []byte) Layout {
	changed := maps.Clone(l)
	if changed[name] = content; content == nil {
		delete(changed, name)
	}
	return changed
}

func (l Layout) Tar(t *testing.T) []byte {
	t.Helper()
	var archive bytes.Buffer
	out := tar.NewWriter(&archive)
	for _, name := range slices.Sorted(maps.Keys(l)) {
		NoError(t, out.WriteHeader(&tar.Header{Name: "./" + name, Size: int64(len(l[name]))}))
		_, err := out.Write(l[name])
		NoError(t, err)
	}

	NoError(t, out.Close())
	return archive.Bytes()
}

func Untar(t *testing.T, archive []byte) Layout {
	t.Helper()
	l := Layout{}
	files := tar.NewReader(bytes.NewReader(archive))
	for {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			return l
		}
		NoError(t, err)
		l[header.Name], err = io.ReadAll(files)
		NoError(t, err)
	}
}

func RandomImage(t *testing.T, seed uint64, architecture string) *images.Image {
	t.Helper()
	spec := images.Spec{
		Layers:   images.RandomLayers(seed, 300<<10),
		Platform: v1.Platform{OS: "linux", Architecture: architecture},
	}
	i, err := images.Build(t.Context(), t.TempDir(), spec)
	NoError(t, err)
	return i
}

func ExportFrom(t *testing.T, f *Farm, q imageapi.Export) (archive []byte, warnings []string) {
	t.Helper()
	var out bytes.Buffer
	summary := WithQuorum(t, f, func(ctx context.Context) (imageapi.Exported, error) {
		return f.Nodes[0].Admin().ExportImages(ctx, q, &out)
	})
	return out.Bytes(), summary.Warnings
}

func ImportInto(t *testing.T, f *Farm, archive []byte, options imageapi.Import) imageapi.Result {
	t.Helper()
	return WithQuorum(t, f, func(ctx context.Context) (adminapi.ImageResult, error) {
		return f.Nodes[0].Admin().ImportImages(ctx, options, bytes.NewReader(archive))
	}).Result
}

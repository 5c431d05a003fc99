package hosted_test

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// windowsImage returns an image manifest with foreign layers (layers with URLs), like a Windows base image.
func windowsImage(t *testing.T, config oci.Descriptor, layers ...oci.Descriptor) hosted.PushedManifest {
	t.Helper()
	var list strings.Builder
	for i, l := range layers {
		list.WriteString(
			fmt.Sprintf(
				`%s{"mediaType":"application/vnd.docker.image.rootfs.foreign.diff.tar.gzip",`+
					`"digest":%q,"size":%d,"urls":["https://mcr.example.com/%d"]}`,
				[]string{"", ","}[min(i, 1)], l.Digest, l.Size, i))
	}

	raw := fmt.Appendf(nil,
		`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":%q,"digest":%q,"size":%d},"layers":[%s]}`,
		oci.MediaTypeDockerManifest, config.MediaType, config.Digest, config.Size, list.String())
	m, err := oci.ParseManifest(oci.MediaTypeDockerManifest, raw)
	if err != nil {
		t.Fatal(err)
	}

	return hosted.PushedManifest{
		Digest:    oci.FromBytes(oci.SHA256, raw),
		MediaType: m.MediaType,
		Raw:       raw,
		Manifest:  m,
		Tags:      []string{"1"},
	}
}

func TestCollectKeepsPushedForeignLayers(t *testing.T) {
	r, _ := newRegistry(t)
	ctx := t.Context()
	absent := func(text string) oci.Descriptor {
		return oci.Descriptor{Digest: oci.FromBytes(oci.SHA256, []byte(text)), Size: int64(len(text))}
	}

	before := pushBlob(t, r, "before")
	after := absent("after")
	never := absent("never")
	unlisted := pushBlob(t, r, "unlisted")
	m := windowsImage(t, pushBlob(t, r, "config"), before, after, never, before)
	if err := r.PutManifest(ctx, app, m); err != nil {
		t.Fatalf("PutManifest with missing foreign layers = %v; want nil", err)
	}
	pushBlob(t, r, "after")

	collected, err := r.Collect(ctx, false)
	if err != nil || len(collected.RepoLinks) != 1 || collected.RepoLinks[0].Digest != unlisted.Digest {
		t.Errorf("Collect() = %+v, %v; want only the unreferenced blob's link removed",
			collected.RepoLinks, err)
	}

	for _, layer := range []oci.Descriptor{before, after} {
		if size, err := r.ResolveBlob(ctx, app, layer.Digest); err != nil || size != layer.Size {
			t.Errorf("ResolveBlob(pushed layer) = %d, %v; want %d", size, err, layer.Size)
		}
	}
	if _, err := r.ResolveBlob(ctx, app, never.Digest); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveBlob(layer that was never pushed) = %v; want ErrNotFound", err)
	}
}

package archive

import (
	"archive/tar"
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// Docker, ctr and skopeo record image names in different annotations.
func TestImageNameIsReadFromIndexAnnotations(t *testing.T) {
	for _, c := range []struct{ ref, name, repository, tag string }{
		{"1", "docker.io/library/nginx:1", "docker.io/library/nginx", "1"}, // Docker, ctr
		{"1", "", "", "1"}, // skopeo
		{"nginx:1", "", "nginx", "1"},
		{"example.com:5000/app", "", "example.com:5000/app", "latest"},
		{"example.com:5000/app@sha256:4f2a", "", "example.com:5000/app", ""},
		{"", "", "", ""},
	} {
		var e entry
		e.Annotations.Ref = c.ref
		e.Annotations.Name = c.name
		if repository, tag := e.name(); repository != c.repository || tag != c.tag {
			t.Errorf("entry with annotations %+v has repository %q and tag %q; want %q and %q",
				e.Annotations, repository, tag, c.repository, c.tag)
		}
	}
}

func discard(_ oci.Digest, _ int64, content io.Reader) error {
	_, err := io.Copy(io.Discard, content)
	return err
}

// An oversized index is rejected based on its tar header, before its content is read.
func TestReadLayoutRejectsOversizedIndex(t *testing.T) {
	var head bytes.Buffer
	if err := tar.NewWriter(&head).WriteHeader(fileHeader(oci.LayoutIndexFile, 1<<40)); err != nil {
		t.Fatal(err)
	}

	if _, err := readLayout(&head, discard); err == nil || !strings.Contains(err.Error(), "is larger than") {
		t.Errorf("readLayout = %v; want a size limit error", err)
	}
}

func FuzzReadLayout(f *testing.F) {
	d := oci.FromBytes(oci.SHA256, nil)
	for _, index := range []string{
		`{"manifests":[{"digest":"` + d.String() + `"}]}`, `{"manifests":[{}]}`, `{"manifests":[null]}`, `[`,
	} {
		var seed bytes.Buffer
		out := tar.NewWriter(&seed)
		err := errors.Join(writeSmallFile(out, oci.LayoutPath(d), nil),
			writeSmallFile(out, oci.LayoutIndexFile, []byte(index)),
			out.Close())
		if err != nil {
			f.Fatal(err)
		}
		f.Add(seed.Bytes())
	}

	f.Fuzz(func(t *testing.T, archive []byte) {
		entries, err := readLayout(bytes.NewReader(archive), discard)
		if err != nil && !errors.Is(err, imageapi.ErrInvalid) {
			t.Errorf("readLayout = %v; want ErrInvalid", err)
		}
		for _, e := range entries {
			if e.name(); e.Digest.IsZero() {
				t.Errorf("readLayout returned entry %+v; want a nonzero digest", e)
			}
		}
	})
}

func TestReadLayoutAcceptsZstdAndRejectsXz(t *testing.T) {
	var plain bytes.Buffer
	out := tar.NewWriter(&plain)
	encoder, err := zstd.NewWriter(nil)
	if err := errors.Join(err, writeSmallFile(out, oci.LayoutIndexFile, []byte("{}")), out.Close()); err != nil {
		t.Fatal(err)
	}

	if _, err := readLayout(bytes.NewReader(encoder.EncodeAll(plain.Bytes(), nil)), discard); err != nil {
		t.Errorf("readLayout(zstd archive) = %v; want nil", err)
	}

	if _, err := readLayout(strings.NewReader("\xfd7zXZ\x00"), discard); !strings.Contains(fmt.Sprint(err), "xz") {
		t.Errorf("readLayout(xz archive) = %v; want an error that mentions xz", err)
	}
}

package main

import (
	"context"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"slices"
	"strings"

	"github.com/opencontainers/go-digest"
	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"golang.org/x/crypto/x509roots/fallback/bundle"
)

const (
	imageFile = "pullonce-image.tar"
	imageDocs = "usr/share/doc/pullonce/"
	// imageUser is the container's UID and GID. The value follows the convention for distroless images.
	imageUser = 65532
)

// A layout collects the files of an OCI image layout (image specification 1.1, "OCI Image Layout").
type layout struct{ files []file }

func (l *layout) addFile(name string, data []byte) {
	l.files = append(l.files, file{name: name, mode: 0o644, data: data})
}

func (l *layout) addBlob(mediaType string, data []byte) v1.Descriptor {
	d := v1.Descriptor{MediaType: mediaType, Digest: digest.FromBytes(data), Size: int64(len(data))}
	l.addFile(blobPath(d), data)
	return d
}

func blobPath(d v1.Descriptor) string { return "blobs/sha256/" + d.Digest.Encoded() }

func index(manifests ...v1.Descriptor) []byte {
	return encode(v1.Index{
		SchemaVersion: 2,
		MediaType:     v1.MediaTypeImageIndex,
		Manifests:     manifests,
	})
}

func encode(value any) []byte {
	data, err := json.Marshal(value)
	must(err)
	return data
}

// writeImage writes the container image for the given architectures as a tar archive. It needs no container engine or
// base image.
func (r *release) writeImage(ctx context.Context, architectures ...string) error {
	name := r.image
	if name == "" {
		c, err := readChart()
		if err != nil {
			return err
		}
		name = "pullonce:" + c.AppVersion
	}

	fullName, tag, err := parseImageName(name)
	if err != nil {
		return err
	}

	l := &layout{files: []file{{name: "blobs/", mode: 0o755}, {name: "blobs/sha256/", mode: 0o755}}}
	var manifests []v1.Descriptor
	for i, arch := range architectures {
		programs, err := r.build(ctx, "linux", arch)
		if err != nil {
			return err
		}

		files, err := readTree(programs, "usr/bin/", 0o755)
		if err != nil {
			return err
		}
		licenses, err := licenseFiles(ctx, programs, imageDocs)
		if err != nil {
			return err
		}

		platform := v1.Platform{OS: "linux", Architecture: arch}
		manifest := r.addImage(l, platform, slices.Concat(baseFiles(), files, licenses))
		d := l.addBlob(v1.MediaTypeImageManifest, encode(manifest))
		d.Platform = &platform
		manifests = append(manifests, d)

		if i == 0 { // Docker's classic image store reads only manifest.json and supports one platform
			l.addFile("manifest.json", encode([]map[string]any{
				{
					"Config":   blobPath(manifest.Config),
					"RepoTags": []string{name},
					"Layers":   []string{blobPath(manifest.Layers[0])},
				},
			}))
		}
	}

	top := l.addBlob(v1.MediaTypeImageIndex, index(manifests...))
	top.Annotations = map[string]string{"io.containerd.image.name": fullName, v1.AnnotationRefName: tag}
	l.addFile(v1.ImageIndexFile, index(top))
	l.addFile(v1.ImageLayoutFile, encode(v1.ImageLayout{Version: v1.ImageLayoutVersion}))
	return r.write(imageFile, archive(l.files, r.date))
}

// addImage packs files into a single layer, and adds the layer and an image configuration to l. It returns the image
// manifest.
func (r *release) addImage(l *layout, platform v1.Platform, files []file) v1.Manifest {
	layer := archive(files, r.date)
	config := v1.Image{
		Created:  &r.date,
		Platform: platform,
		RootFS:   v1.RootFS{Type: "layers", DiffIDs: []digest.Digest{digest.FromBytes(layer)}},
		Config: v1.ImageConfig{
			User:       fmt.Sprintf("%d:%[1]d", imageUser),
			Entrypoint: []string{"/usr/bin/p2pd"},
			Env:        []string{"PATH=/usr/local/bin:/usr/bin"},
			Labels: map[string]string{
				v1.AnnotationTitle:    "Pullonce",
				v1.AnnotationVersion:  r.version,
				v1.AnnotationLicenses: "Apache-2.0",
				v1.AnnotationSource:   "https://github.com/pullonce/pullonce",
			},
		},
	}

	return v1.Manifest{
		SchemaVersion: 2,
		MediaType:     v1.MediaTypeImageManifest,
		Config:        l.addBlob(v1.MediaTypeImageConfig, encode(config)),
		Layers:        []v1.Descriptor{l.addBlob(v1.MediaTypeImageLayerGzip, compress(layer))},
	}
}

// baseFiles returns the image's directories, user database and CA certificates.
func baseFiles() []file {
	var files []file
	for _, dir := range []string{
		"etc/", "etc/ssl/", "etc/ssl/certs/", "run/", "usr/", "usr/bin/", "usr/share/", "usr/share/doc/", imageDocs,
		"var/", "var/lib/",
	} {
		files = append(files, file{name: dir, mode: 0o755})
	}

	return append(files,
		file{name: "etc/group", mode: 0o644, data: fmt.Appendf(nil, "root:x:0:\np2pd:x:%d:\n", imageUser)},
		file{
			name: "etc/passwd",
			mode: 0o644,
			data: fmt.Appendf(nil, "root:x:0:0::/:\np2pd:x:%d:%[1]d::/var/lib/p2pd:\n", imageUser),
		},
		file{name: "etc/ssl/certs/ca-certificates.crt", mode: 0o644, data: publicRoots()},
		file{name: "run/p2pd/", mode: 0o755, owner: imageUser},
		file{name: "tmp/", mode: 0o1777},
		file{name: "var/lib/p2pd/", mode: 0o750, owner: imageUser},
	)
}

// publicRoots returns Mozilla's root certificates in PEM format, at the version pinned in go.mod. It omits roots with
// constraints, which PEM cannot express.
func publicRoots() (text []byte) {
	for root := range bundle.Roots() {
		if root.Constraint == nil {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate})...)
		}
	}
	return text
}

// parseImageName returns an image's fully qualified name, in the form that containerd uses, and its tag.
func parseImageName(name string) (fullName, tag string, err error) {
	_, tag, _ = strings.Cut(name[strings.LastIndex(name, "/")+1:], ":")
	if tag == "" || strings.Contains(name, "@") {
		return "", "", fmt.Errorf("image name %q: want NAME:TAG", name)
	}

	first, _, hasPath := strings.Cut(name, "/")
	switch {
	case !hasPath:
		return "docker.io/library/" + name, tag, nil
	case strings.ContainsAny(first, ".:") || first == "localhost":
		return name, tag, nil
	}
	return "docker.io/" + name, tag, nil
}

// Package images builds container images without a container engine. Layers contain either random data or local files.
// Start with Build, which creates an Image from a Spec. Use Push to upload the image over HTTP, or Image.AddTo to add
// it to an in-process mock registry.
//
// Blobs are streamed to blobs/<algorithm>/<hex> under a directory that the caller chooses, so large layers need little
// memory. Random layers are deterministic for a given seed. Images are immutable and safe for concurrent use.
package images

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"runtime"
	"slices"
	"time"

	"github.com/opencontainers/go-digest"
	v1 "github.com/opencontainers/image-spec/specs-go/v1"
	"golang.org/x/sync/errgroup"
)

// Media types for Docker Image Manifest V2, Schema 2.
const (
	DockerManifest     = "application/vnd.docker.distribution.manifest.v2+json"
	DockerManifestList = "application/vnd.docker.distribution.manifest.list.v2+json"
	DockerConfig       = "application/vnd.docker.container.image.v1+json"
	DockerLayerGzip    = "application/vnd.docker.image.rootfs.diff.tar.gzip"
	DockerLayer        = "application/vnd.docker.image.rootfs.diff.tar"
	DockerLayerZstd    = "application/vnd.docker.image.rootfs.diff.tar.zstd"
)

// A Blob is a descriptor and the path of the file that holds its content.
type Blob struct {
	v1.Descriptor
	Path     string
	DiffID   digest.Digest // digest of the uncompressed archive (layers only)
	TarBytes int64         // uncompressed layer size; set only by Build
}

// An Image is an image manifest with its blobs, or an index with its images.
type Image struct {
	v1.Descriptor // describes the manifest
	Raw           []byte
	Config        Blob
	Layers        []Blob
	Children      []*Image // set only for an index
}

// Blobs returns the configurations and layers of the image and its children, without duplicates.
func (i *Image) Blobs() []Blob {
	var all []Blob
	seen := map[digest.Digest]bool{}
	i.each(func(image *Image) {
		for _, b := range append([]Blob{image.Config}, image.Layers...) {
			if b.Digest != "" && !seen[b.Digest] {
				seen[b.Digest] = true
				all = append(all, b)
			}
		}
	})
	return all
}

// Manifests returns the image and its descendants in push order, children first.
func (i *Image) Manifests() []*Image {
	var all []*Image
	i.each(func(image *Image) { all = append(all, image) })
	return all
}

func (i *Image) each(f func(*Image)) {
	for _, child := range i.Children {
		child.each(f)
	}
	f(i)
}

// UniqueBytes returns the size of all distinct blobs and manifests of the image.
func (i *Image) UniqueBytes() int64 { return UniqueBytes(i) }

// UniqueBytes returns the total size of the images' blobs and manifests, counting shared content only once.
func UniqueBytes(images ...*Image) int64 {
	sizes := map[digest.Digest]int64{}
	for _, image := range images {
		for _, b := range image.Blobs() {
			sizes[b.Digest] = b.Size
		}
		for _, m := range image.Manifests() {
			sizes[m.Digest] = m.Size
		}
	}

	var sum int64
	for _, n := range sizes {
		sum += n
	}
	return sum
}

// A Layer describes the content of a layer to build. If neither Files nor Write is set, the layer contains random data.
type Layer struct {
	// Files lists local files and directories to copy into the layer under the same paths.
	Files []string
	// Parents adds entries for the files' parent directories, as container engines do.
	Parents bool
	// Write, if set, writes a custom tar archive. It takes precedence over Files.
	Write func(io.Writer) error
	// Size is the uncompressed size of a random layer in bytes. It must be at least 2048. Random data is
	// incompressible, so a compressed layer is slightly larger.
	Size int64
	Seed uint64
}

// Compression specifies how layers are compressed.
type Compression string

// The values of Compression. GzipStored is gzip without compression, which is fast and works with all clients.
const (
	Plain      Compression = "plain"
	Gzip       Compression = "gzip"
	GzipStored Compression = "gzip-stored"
	Zstd       Compression = "zstd"
)

// A Spec describes an image. Only Layers is required. The default is an OCI image for this machine's platform with
// uncompressed layers.
type Spec struct {
	Layers      []Layer
	Compression Compression // defaults to Plain
	Docker      bool        // use Docker schema 2 instead of OCI
	Platform    v1.Platform
	// Entrypoint, Cmd and Labels are written to the image configuration.
	Entrypoint []string
	Cmd        []string
	Labels     map[string]string
	// Annotations are written to the image manifest.
	Annotations map[string]string
}

// Random builds an OCI image with uncompressed layers of the given sizes. Different seeds produce different layers.
func Random(dir string, seed uint64, sizes ...int64) (*Image, error) {
	return Build(context.Background(), dir, Spec{Layers: RandomLayers(seed, sizes...)})
}

// RandomLayers returns layers of random bytes for Spec.Layers.
func RandomLayers(seed uint64, sizes ...int64) []Layer {
	layers := make([]Layer, len(sizes))
	for i, size := range sizes {
		layers[i] = Layer{Seed: seed<<16 + uint64(i), Size: size}
	}
	return layers
}

// Build creates an image from spec and writes its blobs under dir.
func Build(ctx context.Context, dir string, spec Spec) (*Image, error) {
	f := formatOf(spec.Docker)
	layers := make([]Blob, len(spec.Layers))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(runtime.GOMAXPROCS(0))
	for i, l := range spec.Layers {
		group.Go(func() error {
			b, err := writeLayer(ctx, dir, l, spec.Compression)
			if err != nil {
				return fmt.Errorf("build layer %d: %w", i, err)
			}
			b.MediaType, err = f.layer(spec.Compression)
			layers[i] = b
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}

	return Assemble(dir, spec, layers)
}

// Assemble builds an image from existing layers. It ignores spec.Layers and spec.Compression.
func Assemble(dir string, spec Spec, layers []Blob) (*Image, error) {
	f := formatOf(spec.Docker)
	config, err := writeConfig(dir, spec, layers)
	if err != nil {
		return nil, err
	}
	config.MediaType = f.config

	m := v1.Manifest{
		SchemaVersion: 2,
		MediaType:     f.manifest,
		Config:        config.Descriptor,
		Layers:        descriptors(layers),
		Annotations:   spec.Annotations,
	}
	image, err := finish(f.manifest, m)
	if err != nil {
		return nil, err
	}

	image.Config = config
	image.Layers = slices.Clone(layers)
	platform := platformOf(spec)
	image.Platform = &platform
	return image, nil
}

// Index builds an OCI index, or a manifest list if the first child is a Docker image. At least one child is required.
func Index(children ...*Image) (*Image, error) {
	if len(children) == 0 {
		return nil, errors.New("build index: at least one image is required")
	}

	mediaType := v1.MediaTypeImageIndex
	if children[0].MediaType == DockerManifest {
		mediaType = DockerManifestList
	}
	index := v1.Index{SchemaVersion: 2, MediaType: mediaType}
	for _, child := range children {
		index.Manifests = append(index.Manifests, child.Descriptor)
	}

	image, err := finish(mediaType, index)
	if err != nil {
		return nil, err
	}
	image.Children = slices.Clone(children)
	return image, nil
}

// Artifact builds an OCI artifact with the given subject. Its only layer contains data. The returned Image does not
// include the subject's content.
func Artifact(dir string, subject *Image, artifactType, mediaType string, data []byte) (*Image, error) {
	empty, err := writeBlob(dir, []byte("{}"))
	if err != nil {
		return nil, err
	}
	empty.MediaType = v1.MediaTypeEmptyJSON

	blob, err := writeBlob(dir, data)
	if err != nil {
		return nil, err
	}
	blob.MediaType = mediaType

	subjectDesc := v1.Descriptor{MediaType: subject.MediaType, Digest: subject.Digest, Size: subject.Size}
	image, err := finish(v1.MediaTypeImageManifest, v1.Manifest{
		SchemaVersion: 2,
		MediaType:     v1.MediaTypeImageManifest,
		ArtifactType:  artifactType,
		Config:        empty.Descriptor,
		Layers:        []v1.Descriptor{blob.Descriptor},
		Subject:       &subjectDesc,
	})
	if err != nil {
		return nil, err
	}

	image.ArtifactType = artifactType
	image.Config = empty
	image.Layers = []Blob{blob}
	return image, nil
}

// Attestation builds a provenance attestation for subject, like those that BuildKit adds to an index.
func Attestation(dir string, subject *Image) (*Image, error) {
	raw := fmt.Appendf(nil, `{"subject":[{"digest":{"sha256":%q}}]}`, subject.Digest.Encoded())
	statement, err := writeBlob(dir, raw)
	if err != nil {
		return nil, err
	}
	statement.MediaType = "application/vnd.in-toto+json"
	statement.DiffID = statement.Digest

	image, err := Assemble(dir, Spec{Platform: v1.Platform{OS: "unknown", Architecture: "unknown"}}, []Blob{statement})
	if err != nil {
		return nil, err
	}

	image.Annotations = map[string]string{
		"vnd.docker.reference.type":   "attestation-manifest",
		"vnd.docker.reference.digest": subject.Digest.String(),
	}
	return image, nil
}

// Signature builds a fake Sigstore bundle that refers to subject. Docker 29 fetches such bundles for an image's
// attestations.
func Signature(dir string, subject *Image) (*Image, error) {
	const bundle = "application/vnd.dev.sigstore.bundle.v0.3+json"
	return Artifact(dir, subject, bundle, bundle, fmt.Appendf(nil, `{"signs":%q}`, subject.Digest))
}

// finish encodes manifest as JSON and wraps it in an Image.
func finish(mediaType string, manifest any) (*Image, error) {
	raw, err := json.MarshalIndent(manifest, "", "  ")
	if err != nil {
		return nil, fmt.Errorf("marshal manifest: %w", err)
	}
	return &Image{
		MediaType: mediaType,
		Digest:    digest.FromBytes(raw),
		Size:      int64(len(raw)),
		Raw:       raw,
	}, nil
}

func descriptors(blobs []Blob) []v1.Descriptor {
	list := make([]v1.Descriptor, len(blobs))
	for i, b := range blobs {
		list[i] = b.Descriptor
	}
	return list
}

// A format holds the media types for one image format, Docker or OCI.
type format struct {
	manifest, config string
	layers           map[Compression]string
}

func formatOf(docker bool) format {
	if docker {
		return format{DockerManifest, DockerConfig, map[Compression]string{
			Plain:      DockerLayer,
			Gzip:       DockerLayerGzip,
			GzipStored: DockerLayerGzip,
			Zstd:       DockerLayerZstd,
		}}
	}
	return format{v1.MediaTypeImageManifest, v1.MediaTypeImageConfig, map[Compression]string{
		Plain:      v1.MediaTypeImageLayer,
		Gzip:       v1.MediaTypeImageLayerGzip,
		GzipStored: v1.MediaTypeImageLayerGzip,
		Zstd:       v1.MediaTypeImageLayerZstd,
	}}
}

func (f format) layer(p Compression) (string, error) {
	if p == "" {
		p = Plain
	}
	mediaType, ok := f.layers[p]
	if !ok {
		return "", fmt.Errorf("unknown compression %q", string(p))
	}
	return mediaType, nil
}

func platformOf(spec Spec) v1.Platform {
	if spec.Platform.OS != "" {
		return spec.Platform
	}
	return v1.Platform{OS: "linux", Architecture: runtime.GOARCH}
}

// writeConfig writes the image configuration blob. It uses a fixed creation time so that the digest is reproducible.
func writeConfig(dir string, spec Spec, layers []Blob) (Blob, error) {
	created := time.Unix(0, 0).UTC()
	config := v1.Image{
		Created:  &created,
		Platform: platformOf(spec),
		Config: v1.ImageConfig{
			Entrypoint: spec.Entrypoint,
			Cmd:        spec.Cmd,
			Labels:     spec.Labels,
			Env:        []string{"PATH=/usr/sbin:/usr/bin:/sbin:/bin"},
		},
		RootFS: v1.RootFS{Type: "layers", DiffIDs: []digest.Digest{}},
	}
	for i, l := range layers {
		config.RootFS.DiffIDs = append(config.RootFS.DiffIDs, l.DiffID)
		config.History = append(config.History, v1.History{Created: &created, CreatedBy: fmt.Sprintf("layer %d", i)})
	}

	raw, err := json.Marshal(config)
	if err != nil {
		return Blob{}, fmt.Errorf("marshal configuration: %w", err)
	}
	return writeBlob(dir, raw)
}

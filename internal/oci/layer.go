package oci

import "slices"

// layerTypes lists the Docker and OCI media types of filesystem layers (OCI image specification, "Image Layer
// Filesystem Changeset").
var layerTypes = []string{
	"application/vnd.oci.image.layer.v1.tar",
	"application/vnd.oci.image.layer.v1.tar+gzip",
	"application/vnd.oci.image.layer.v1.tar+zstd",
	"application/vnd.docker.image.rootfs.diff.tar",
	"application/vnd.docker.image.rootfs.diff.tar.gzip",
	"application/vnd.docker.image.rootfs.diff.tar.zstd",
}

// IsLayerType reports whether a blob of this media type is a tar archive that engines unpack.
func IsLayerType(mediaType string) bool { return slices.Contains(layerTypes, mediaType) }

// UnpackedLayers returns the repository under which nodes exchange unpacked layers. It has no upstream, and no client
// can read it.
func UnpackedLayers() Repository { return Repository{Upstream: "pullonce.invalid", Path: "unpacked"} }

// TagPolls returns the repository under which servers record their polls of tags. No client can read it.
func TagPolls() Repository { return Repository{Upstream: "pullonce.invalid", Path: "polls"} }

// APIRoots returns the repository under which nodes record which upstreams respond to /v2/. No client can read it.
func APIRoots() Repository { return Repository{Upstream: "pullonce.invalid", Path: "api-roots"} }

// IsConfigType reports whether a blob of this media type is the configuration of a container image.
func IsConfigType(mediaType string) bool {
	return mediaType == "application/vnd.oci.image.config.v1+json" ||
		mediaType == "application/vnd.docker.container.image.v1+json"
}

package oci

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
)

// Media types of manifests (OCI image specification 1.1; Docker image manifest version 2, schemas 1 and 2).
const (
	MediaTypeOCIManifest    = "application/vnd.oci.image.manifest.v1+json"
	MediaTypeOCIIndex       = "application/vnd.oci.image.index.v1+json"
	MediaTypeDockerManifest = "application/vnd.docker.distribution.manifest.v2+json"
	MediaTypeDockerList     = "application/vnd.docker.distribution.manifest.list.v2+json"
	MediaTypeDockerSchema1  = "application/vnd.docker.distribution.manifest.v1+json"
	MediaTypeDockerSigned1  = "application/vnd.docker.distribution.manifest.v1+prettyjws"
)

// MaxManifestBytes is the size limit of a manifest. The OCI distribution specification recommends this value.
const MaxManifestBytes = 4 << 20

// MaxTokenBytes is the size limit of a token or password for an upstream.
const MaxTokenBytes = 64 << 10

// manifestTypes lists the supported manifest types in order of preference for upstream requests. Add new types at the
// end, because the keys of stored tags depend on positions in this list.
var manifestTypes = []struct {
	mediaType string
	index     bool // lists other manifests instead of layers
}{
	{MediaTypeOCIManifest, false},
	{MediaTypeOCIIndex, true},
	{MediaTypeDockerManifest, false},
	{MediaTypeDockerList, true},
}

// ManifestTypes returns the media types of the manifests that the farm serves and accepts, in the order of preference.
// Docker schema 1 is not among them.
func ManifestTypes() []string {
	types := make([]string, len(manifestTypes))
	for i, t := range manifestTypes {
		types[i] = t.mediaType
	}
	return types
}

// IsIndexType reports whether manifests of mediaType list other manifests (an OCI index or a Docker manifest list).
func IsIndexType(mediaType string) bool {
	for _, t := range manifestTypes {
		if t.mediaType == mediaType {
			return t.index
		}
	}
	return false
}

// IsSchema1 reports whether mediaType is Docker's schema 1, which the farm does not serve.
func IsSchema1(mediaType string) bool {
	return mediaType == MediaTypeDockerSchema1 || mediaType == MediaTypeDockerSigned1
}

// MaxMediaTypeBytes is the maximum length of a media type (RFC 6838, section 4.2). It bounds what nodes store and send
// to their peers.
const MaxMediaTypeBytes = 255

// DetectManifestType determines a manifest's media type from its content. It uses the mediaType field if present, and
// otherwise infers the type from the other fields. It returns "" if raw is not valid JSON, the type cannot be inferred,
// or the declared type is too long.
func DetectManifestType(raw []byte) string {
	var fields struct {
		SchemaVersion int
		MediaType     string
		Config        json.RawMessage
		Manifests     json.RawMessage
		Layers        json.RawMessage
	}

	switch err := json.Unmarshal(raw, &fields); {
	case err != nil, len(fields.MediaType) > MaxMediaTypeBytes:
		return ""
	case fields.MediaType != "":
		return fields.MediaType
	case fields.SchemaVersion == 1:
		return MediaTypeDockerSchema1
	case fields.SchemaVersion == 2 && bytes.HasPrefix(fields.Config, []byte("{")):
		return MediaTypeOCIManifest
	case fields.Manifests != nil:
		return MediaTypeOCIIndex
	case fields.Layers != nil:
		return MediaTypeOCIManifest
	}
	return ""
}

// Descriptor is a manifest's reference to a blob or another manifest. Size may be incorrect until the content has been
// verified.
type Descriptor struct {
	MediaType    string   `json:"mediaType"`
	Digest       Digest   `json:"digest"`
	Size         int64    `json:"size"`
	URLs         []string `json:"urls,omitempty"`
	ArtifactType string   `json:"artifactType,omitempty"`
}

// Manifest contains the manifest fields that the farm uses. Clients always receive the original bytes.
type Manifest struct {
	MediaType    string       `json:"mediaType"`
	ArtifactType string       `json:"artifactType,omitempty"`
	Config       *Descriptor  `json:"config,omitempty"`
	Layers       []Descriptor `json:"layers,omitempty"`
	Manifests    []Descriptor `json:"manifests,omitempty"`
	Subject      *Descriptor  `json:"subject,omitempty"`
}

// Index reports whether m lists other manifests instead of layers.
func (m Manifest) Index() bool { return IsIndexType(m.MediaType) }

// Blobs returns the descriptors of the config and the layers, in the manifest's order.
func (m Manifest) Blobs() []Descriptor {
	blobs := make([]Descriptor, 0, len(m.Layers)+1)
	if m.Config != nil {
		blobs = append(blobs, *m.Config)
	}
	return append(blobs, m.Layers...)
}

// ParseManifest parses and validates a manifest. mediaType is its Content-Type; if empty, the manifest's mediaType
// field is used. Errors wrap ErrTooLarge, ErrUnsupported (for Docker schema 1) or ErrManifestInvalid.
func ParseManifest(mediaType string, raw []byte) (Manifest, error) {
	if len(raw) > MaxManifestBytes {
		return Manifest{}, fmt.Errorf("%w: manifest is %d bytes, but the limit is %d",
			ErrTooLarge, len(raw), MaxManifestBytes)
	}
	if IsSchema1(mediaType) {
		return Manifest{}, fmt.Errorf("%w: Docker schema 1", ErrUnsupported)
	}

	// Before decoding the descriptors, reject any that are too short to be valid. Otherwise, a manifest full of "{}"
	// entries would allocate a whole Descriptor for every few bytes of input.
	var lists struct{ Layers, Manifests []longEntry }
	if err := json.Unmarshal(raw, &lists); err != nil {
		return Manifest{}, fmt.Errorf("%w: %w", ErrManifestInvalid, err)
	}

	var m Manifest
	if err := json.Unmarshal(raw, &m); err != nil {
		return Manifest{}, fmt.Errorf("%w: %w", ErrManifestInvalid, err)
	}

	if m.MediaType != "" && mediaType != "" && m.MediaType != mediaType {
		return Manifest{}, fmt.Errorf("%w: mediaType is %.100q, Content-Type is %.100q",
			ErrManifestInvalid, m.MediaType, mediaType)
	}
	if mediaType != "" {
		m.MediaType = mediaType
	}

	return m, m.check()
}

// A longEntry is a zero-size placeholder for a Descriptor. ParseManifest uses it to check the length of each list entry
// without allocating memory.
type longEntry struct{}

// UnmarshalJSON rejects an entry that is too short to contain a digest.
func (*longEntry) UnmarshalJSON(raw []byte) error {
	if len(raw) < hexSize(SHA256) {
		return errors.New("a descriptor's digest is missing or invalid")
	}
	return nil
}

// check returns ErrManifestInvalid if m mixes index and image fields or contains an invalid descriptor.
func (m Manifest) check() error {
	if len(m.Manifests) > 0 && (len(m.Layers) > 0 || m.Config != nil) {
		return fmt.Errorf("%w: the manifest contains both index and image fields", ErrManifestInvalid)
	}

	all := append(m.Blobs(), m.Manifests...)
	if m.Subject != nil {
		all = append(all, *m.Subject)
	}

	for _, d := range all {
		if d.Digest.IsZero() || d.Size < 0 {
			return fmt.Errorf("%w: a descriptor is missing its digest or has a negative size", ErrManifestInvalid)
		}
	}
	return nil
}

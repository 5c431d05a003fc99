package hosted

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// maxDescriptors is how many blobs and manifests one manifest may list.
	maxDescriptors = 10_000
	// maxForeignLayers limits the number of layers with external URLs. Such layers use catalog memory but cost the
	// client nothing to upload. Container engines support fewer layers than this anyway.
	maxForeignLayers = 128
	// maxDepth and maxValues limit a manifest's JSON nesting depth and its total number of arrays and objects. Both are
	// checked before parsing.
	maxDepth  = 32
	maxValues = 4*maxDescriptors + 10_000
)

// ParsePushed parses and checks the bytes of a pushed manifest. If ref is a digest, the bytes must
// match it.
func ParsePushed(contentType string, raw []byte, ref oci.Reference) (PushedManifest, error) {
	m := PushedManifest{Raw: raw, Digest: oci.FromBytes(oci.SHA256, raw)}
	if !ref.Digest.IsZero() {
		m.Digest = oci.FromBytes(ref.Digest.Algorithm(), raw)
		if m.Digest != ref.Digest {
			return PushedManifest{}, &oci.MismatchError{Digest: ref.Digest, Piece: -1}
		}
	}

	if !boundedJSON(raw) {
		return PushedManifest{}, fmt.Errorf("%w: the JSON is nested too deeply or has too many values",
			oci.ErrManifestInvalid)
	}

	mediaType, _, _ := strings.Cut(contentType, ";") // parameters are ignored
	var err error
	if m.Manifest, err = oci.ParseManifest(strings.ToLower(strings.TrimSpace(mediaType)), raw); err != nil {
		return PushedManifest{}, err
	}

	var more struct {
		SchemaVersion int               `json:"schemaVersion"`
		MediaType     string            `json:"mediaType"`
		Annotations   map[string]string `json:"annotations"`
	}
	if err := json.Unmarshal(raw, &more); err != nil {
		return PushedManifest{}, fmt.Errorf("%w: %w", oci.ErrManifestInvalid, err)
	}
	m.MediaType = m.Manifest.MediaType
	m.Annotations = more.Annotations

	// Reject a manifest if its media type cannot be determined from its content. Nodes store one media type per digest,
	// so pushing the same bytes with another Content-Type would change the manifest's type in other repositories.
	if more.MediaType == "" && (m.MediaType == oci.MediaTypeDockerManifest || m.MediaType == oci.MediaTypeDockerList) {
		return PushedManifest{}, fmt.Errorf("%w: a Docker manifest must have a mediaType field", oci.ErrManifestInvalid)
	}
	if m.Manifest.Index() && oci.DetectManifestType(raw) != m.MediaType {
		return PushedManifest{}, fmt.Errorf("%w: an index must have a `mediaType` field or a `manifests` field",
			oci.ErrManifestInvalid)
	}

	return m, checkPushed(m, more.SchemaVersion)
}

// checkPushed validates the media type, schema version, size limits and structure of m. Its errors wrap
// oci.ErrManifestInvalid.
func checkPushed(m PushedManifest, schemaVersion int) error {
	bad := ""
	switch {
	case !slices.Contains(oci.ManifestTypes(), m.MediaType):
		bad = fmt.Sprintf("unsupported media type %.100q", m.MediaType)
	case schemaVersion != 2:
		bad = fmt.Sprintf("unsupported schema version %d", schemaVersion)
	case len(m.Manifest.Layers)+len(m.Manifest.Manifests) > maxDescriptors:
		bad = fmt.Sprintf("the manifest has more than %d descriptors", maxDescriptors)
	case countForeign(m.Manifest) > maxForeignLayers:
		bad = fmt.Sprintf("the manifest has more than %d layers with external URLs", maxForeignLayers)
	case len(m.Referrer().ArtifactType) > oci.MaxMediaTypeBytes:
		bad = fmt.Sprintf("the artifact type is longer than %d bytes", oci.MaxMediaTypeBytes)
	case m.Manifest.Index() && (m.Manifest.Config != nil || len(m.Manifest.Layers) > 0):
		bad = "an index must not have a `config` or `layers` field"
	case !m.Manifest.Index() && len(m.Manifest.Manifests) > 0:
		bad = "an image manifest must not list other manifests"
	case !m.Manifest.Index() && m.Manifest.Config == nil:
		bad = "an image manifest must have a config"
	}

	if bad != "" {
		return fmt.Errorf("%w: %s", oci.ErrManifestInvalid, bad)
	}
	return nil
}

func countForeign(m oci.Manifest) (n int) {
	for _, layer := range m.Layers {
		if len(layer.URLs) > 0 {
			n++
		}
	}
	return n
}

// boundedJSON reports whether text has at most maxDepth nested levels and at most maxValues objects and arrays. It
// protects the JSON parser from costly input, and does not check that text is valid JSON.
func boundedJSON(text []byte) bool {
	depth := 0
	values := 0
	quoted := false
	for i := 0; i < len(text); i++ {
		switch c := text[i]; {
		case quoted && c == '\\':
			i++
		case c == '"':
			quoted = !quoted
		case quoted:
		case c == '{' || c == '[':
			depth++
			values++
		case c == '}' || c == ']':
			depth--
		}

		if depth > maxDepth || values > maxValues {
			return false
		}
	}
	return true
}

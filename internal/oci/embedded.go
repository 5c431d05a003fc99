package oci

import (
	"bytes"
	"encoding/json"
	"slices"
)

// maxEmbedded limits the result of EmbeddedIn, because one manifest can embed tens of thousands of tiny blobs.
const maxEmbedded = 64

// Embedded is a blob or manifest that another manifest carries in a descriptor's data field. The field is not part of
// Descriptor, because invalid data would then make ParseManifest reject the whole manifest.
type Embedded struct {
	MediaType string
	Digest    Digest
	Data      []byte
}

// IsManifest reports whether e is a manifest rather than a blob.
func (e Embedded) IsManifest() bool { return slices.Contains(ManifestTypes(), e.MediaType) }

// EmbeddedIn returns the content that the manifest raw embeds, including that of its embedded manifests. It omits data
// that is malformed or does not match its digest.
func EmbeddedIn(raw []byte) []Embedded {
	all := appendEmbedded(nil, raw)
	for i := 0; i < len(all); i++ {
		if all[i].IsManifest() {
			all = appendEmbedded(all, all[i].Data)
		}
	}
	return all
}

func appendEmbedded(all []Embedded, raw []byte) []Embedded {
	if !bytes.Contains(raw, []byte(`"data"`)) {
		return all
	}
	if _, err := ParseManifest("", raw); err != nil { // also limits the memory needed below
		return all
	}

	var m struct {
		Config            json.RawMessage
		Layers, Manifests []json.RawMessage
	}
	if json.Unmarshal(raw, &m) != nil {
		return all
	}

	for _, descriptor := range slices.Concat([]json.RawMessage{m.Config}, m.Layers, m.Manifests) {
		if len(all) == maxEmbedded {
			break
		}

		var e Embedded
		hasData := json.Unmarshal(descriptor, &e) == nil && len(e.Data) > 0 && !e.Digest.IsZero()
		if hasData && FromBytes(e.Digest.Algorithm(), e.Data) == e.Digest {
			all = append(all, e)
		}
	}
	return all
}

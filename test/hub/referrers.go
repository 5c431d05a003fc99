package hub

import (
	"encoding/json"
	"net/http"
	"sync"

	"github.com/opencontainers/go-digest"
	v1 "github.com/opencontainers/image-spec/specs-go/v1"
)

func newReferrers() *referrers { return &referrers{bySubject: map[string][]v1.Descriptor{}} }

// serve implements the referrers API of the OCI distribution specification.
func (s *referrers) serve(w http.ResponseWriter, r *http.Request, q request) {
	if _, err := digest.Parse(q.ref); err != nil {
		writeError(w, http.StatusBadRequest, "DIGEST_INVALID", err.Error())
		return
	}

	artifactType := r.URL.Query().Get("artifactType")
	index := v1.Index{
		SchemaVersion: 2,
		MediaType:     v1.MediaTypeImageIndex,
		Manifests:     []v1.Descriptor{},
	}

	s.mu.Lock()
	for _, d := range s.bySubject[q.repo+"@"+q.ref] {
		if artifactType == "" || d.ArtifactType == artifactType {
			index.Manifests = append(index.Manifests, d)
		}
	}
	s.mu.Unlock()

	if artifactType != "" {
		w.Header().Set("OCI-Filters-Applied", "artifactType")
	}

	raw, err := json.Marshal(index)
	if err != nil {
		writeError(w, http.StatusInternalServerError, "UNKNOWN", err.Error())
		return
	}
	w.Header().Set("Content-Type", v1.MediaTypeImageIndex)
	_, _ = w.Write(raw)
}

// referrers indexes manifests by repository and subject. The Hub maintains this index itself because not every backend
// supports the referrers API.
type referrers struct {
	mu        sync.Mutex
	bySubject map[string][]v1.Descriptor // keyed by "repository@subject"
}

// manifestFields holds the manifest fields that the referrers API needs.
type manifestFields struct {
	ArtifactType string            `json:"artifactType"`
	Config       v1.Descriptor     `json:"config"`
	Subject      *v1.Descriptor    `json:"subject"`
	Annotations  map[string]string `json:"annotations"`
}

// subjectOf returns the digest of a manifest's subject, or "".
func subjectOf(raw []byte) digest.Digest {
	var m manifestFields
	if json.Unmarshal(raw, &m) != nil || m.Subject == nil {
		return ""
	}
	return m.Subject.Digest
}

// record adds a manifest to the index if it has a subject.
func (s *referrers) record(repo, mediaType string, d digest.Digest, raw []byte) {
	var m manifestFields
	if json.Unmarshal(raw, &m) != nil || m.Subject == nil {
		return
	}

	artifactType := m.ArtifactType
	if artifactType == "" {
		artifactType = m.Config.MediaType
	}
	key := repo + "@" + m.Subject.Digest.String()

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, known := range s.bySubject[key] {
		if known.Digest == d {
			return
		}
	}

	s.bySubject[key] = append(s.bySubject[key], v1.Descriptor{
		MediaType:    mediaType,
		ArtifactType: artifactType,
		Digest:       d,
		Size:         int64(len(raw)),
		Annotations:  m.Annotations,
	})
}

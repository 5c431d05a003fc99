package hosted

import (
	"context"
	"errors"
	"maps"
	"slices"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// A PushedManifest is a manifest received from a client. Digest and Manifest must be derived from Raw; see ParsePushed.
type PushedManifest struct {
	Digest      oci.Digest
	MediaType   string
	Raw         []byte // exactly as received
	Manifest    oci.Manifest
	Annotations map[string]string
	Tags        []string     // tags to set; may be empty
	RecordAs    audit.Action // the action of the event to record; empty for none
}

// A Referrer is an entry in a referrers list. It describes a manifest, such as a signature, that has a subject.
type Referrer struct {
	MediaType    string            `json:"mediaType"`
	Digest       oci.Digest        `json:"digest"`
	Size         int64             `json:"size"`
	ArtifactType string            `json:"artifactType,omitempty"`
	Annotations  map[string]string `json:"annotations,omitempty"`
}

// Referrer returns m's entry in its subject's referrers list. If m has no artifact type, the config's media type is
// used, as the OCI distribution specification requires.
func (m PushedManifest) Referrer() Referrer {
	r := Referrer{
		MediaType:    m.MediaType,
		Digest:       m.Digest,
		Size:         int64(len(m.Raw)),
		ArtifactType: m.Manifest.ArtifactType,
		Annotations:  m.Annotations,
	}

	if r.ArtifactType == "" && m.Manifest.Config != nil {
		r.ArtifactType = m.Manifest.Config.MediaType
	}
	return r
}

// PutManifest atomically stores a manifest in repo and sets its tags. It returns once the manifest is on disk on enough
// servers and recorded in the catalog. If it returns catalog.ErrNoQuorum, the tags may still have been set.
//
// It returns an *auth.DeniedError if a tag is pinned, and a *catalog.MissingError if repo lacks a referenced blob or
// manifest. The subject and external layers need not exist.
func (r *Registry) PutManifest(ctx context.Context, repo oci.Repository, m PushedManifest) error {
	if err := r.ready(ctx); err != nil {
		return err
	}
	before, err := r.catalog.Index(ctx)
	if err != nil {
		return err
	}

	defer r.replicas.BeginWrite(m.Digest)()
	r.replicas.MarkUsed(m.Digest)
	if err := r.store.Put(ctx, m.Digest, m.Raw, blobstore.Origin{MediaType: m.MediaType, Hosted: true}); err != nil {
		return err
	}
	if err := r.replicas.Replicate(ctx, m.Digest, ""); err != nil {
		return err
	}

	put := putAction(repo, m)
	action := r.recordedPut(ctx, put, m.RecordAs)
	isSafe := func() bool { return r.tagsUnchanged(ctx, put, before) }
	_, err = r.applyWithRetry(ctx, action, isSafe)
	for range maxRetries {
		if missing, ok := errors.AsType[*catalog.MissingError](err); !ok || !r.relink(ctx, repo, missing.Blobs) {
			break
		}
		_, err = r.applyWithRetry(ctx, action, isSafe)
	}
	if err != nil {
		return err
	}

	r.replicas.Accept(repo.Path, put.Blobs)
	r.repoLinks.Add(repo, m.Digest, int64(len(m.Raw)))
	return nil
}

// relink lets a push complete if another image's deletion has unlinked its blobs. It links the blobs again and returns
// true, provided that a client had found or uploaded all of them before that deletion.
func (r *Registry) relink(ctx context.Context, repo oci.Repository, blobs []oci.Digest) bool {
	unlinked := r.unlinkedBlobs(ctx, repo)
	for _, d := range blobs {
		if _, ok := unlinked[d]; !ok {
			return false
		}
		defer r.replicas.BeginWrite(d)()
	}
	if len(r.replicas.Offered(ctx, repo.Path, blobs)) < len(blobs) || r.confirmAll(ctx, blobs) != nil {
		return false
	}

	var links []catalog.Action
	for _, d := range blobs {
		links = append(links, catalog.AddRepoLink{Repository: repo.Path, Digest: d, Size: unlinked[d]})
	}
	return r.applyAll(ctx, links) == nil
}

// tagsUnchanged reports whether put can be retried without undoing a later push. It returns false if any of its tags
// moved to another manifest after the given log index, or if the catalog cannot be read.
func (r *Registry) tagsUnchanged(ctx context.Context, put catalog.PutManifest, since uint64) bool {
	for _, name := range put.Tags {
		tag, _, err := r.catalog.Tag(ctx, put.Repository, name, false)
		wasMoved := tag.Index > since && tag.Digest != put.Descriptor.Digest
		if err != nil || wasMoved {
			return false
		}
	}
	return true
}

// putAction builds the catalog action that adds m and its tags to repo.
func putAction(repo oci.Repository, m PushedManifest) catalog.PutManifest {
	put := catalog.PutManifest{
		Repository: repo.Path,
		Tags:       m.Tags,
		Descriptor: oci.Descriptor{
			MediaType:    m.MediaType,
			Digest:       m.Digest,
			Size:         int64(len(m.Raw)),
			ArtifactType: m.Referrer().ArtifactType,
		},
	}

	if m.Manifest.Subject != nil {
		put.Subject = m.Manifest.Subject.Digest
		put.Annotations = shortestAnnotations(m.Annotations)
	}

	required, optional := listedBy(m.Manifest)
	put.Blobs = digestsOf(required)
	put.Optional = digestsOf(optional)
	return put
}

// maxAnnotationBytes limits the total size of a referrer's annotations, because every server keeps them in memory.
// annotationOverhead is added to the size of each annotation.
const maxAnnotationBytes, annotationOverhead = 4 << 10, 32

// shortestAnnotations returns as many annotations as fit in maxAnnotationBytes. It prefers short annotations, because
// clients filter referrers by short values such as dates and fingerprints.
func shortestAnnotations(all map[string]string) map[string]string {
	size := func(key string) int { return len(key) + len(all[key]) + annotationOverhead }
	keys := slices.Sorted(maps.Keys(all))
	slices.SortStableFunc(keys, func(a, b string) int { return size(a) - size(b) })

	kept := map[string]string{}
	total := 0
	for _, key := range keys {
		total += size(key)
		if total > maxAnnotationBytes {
			break
		}
		kept[key] = all[key]
	}
	return kept
}

func digestsOf(descriptors []oci.Descriptor) (digests []oci.Digest) {
	for _, d := range descriptors {
		digests = append(digests, d.Digest)
	}
	return digests
}

// listedBy returns the unique descriptors that m references. The required descriptors must exist in the repository
// before m is accepted. The optional descriptors are layers with external URLs.
func listedBy(m oci.Manifest) (required, optional []oci.Descriptor) {
	all := m.Manifests
	if !m.Index() {
		all = m.Blobs()
	}

	seen := make(map[oci.Digest]bool, len(all))
	add := func(list []oci.Descriptor, d oci.Descriptor) []oci.Descriptor {
		if seen[d.Digest] {
			return list
		}
		seen[d.Digest] = true
		return append(list, d)
	}

	for _, d := range all {
		if m.Index() || len(d.URLs) == 0 {
			required = add(required, d)
		}
	}
	for _, d := range all {
		optional = add(optional, d)
	}

	return required, optional
}

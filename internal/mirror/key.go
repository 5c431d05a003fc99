package mirror

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A cacheKey identifies a tag, manifest, blob or list page in a repository.
type cacheKey struct {
	kind tracker.Kind
	repo oci.Repository
	ref  oci.Reference // zero for a list of tags
	// class is the client class: the set of media types that a client accepts (see acceptClass). An upstream may
	// resolve a tag differently for each class.
	class int
	n     int    // page size for a tag list
	last  string // tag to start after, or artifact type for referrers
}

// manifestKey returns the key for a tag or manifest digest. accept is used only for tags; nil means any media type.
func manifestKey(repo oci.Repository, ref oci.Reference, accept []string) cacheKey {
	if ref.Tag != "" {
		return cacheKey{kind: tracker.ResolveTag, repo: repo, ref: ref, class: acceptClass(accept)}
	}
	return digestKey(repo, ref.Digest)
}

func digestKey(repo oci.Repository, d oci.Digest) cacheKey {
	return cacheKey{kind: tracker.GetManifest, repo: repo, ref: oci.Reference{Digest: d}}
}

func blobKey(repo oci.Repository, d oci.Digest) cacheKey {
	return cacheKey{kind: tracker.StatBlob, repo: repo, ref: oci.Reference{Digest: d}}
}

// privateBlobKey returns the key under which d is recorded as a private blob, regardless of repository.
func privateBlobKey(d oci.Digest) cacheKey {
	return blobKey(oci.Repository{Upstream: "pullonce.invalid", Path: "private"}, d)
}

func referrersKey(repo oci.Repository, d oci.Digest, artifactType string) cacheKey {
	return cacheKey{kind: tracker.ListReferrers, repo: repo, ref: oci.Reference{Digest: d}, last: artifactType}
}

// keyOf converts another node's query into a key, ignoring fields that do not apply to the query's kind. It returns
// oci.ErrNotFound if a required tag or digest is missing.
func keyOf(q tracker.Query) (cacheKey, error) {
	k := cacheKey{kind: q.Kind, repo: q.Repository}
	switch q.Kind {
	case tracker.ListTags:
		k.n = q.N
		k.last = q.Last
		return k, nil
	case tracker.ResolveTag:
		k.ref.Tag = q.Reference.Tag
		k.class = acceptClass(q.Accept)
	case tracker.ListReferrers:
		k.ref.Digest = q.Reference.Digest
		k.last = q.Last
	case tracker.GetManifest, tracker.StatBlob:
		k.ref.Digest = q.Reference.Digest
	}

	if k.ref == (oci.Reference{}) {
		return cacheKey{}, fmt.Errorf("the tag or digest %q is not valid for this type of query (type %d): %w",
			q.Reference, q.Kind, oci.ErrNotFound)
	}
	return k, nil
}

func (k cacheKey) query() tracker.Query {
	return tracker.Query{
		Kind:       k.kind,
		Repository: k.repo,
		Reference:  k.ref,
		Accept:     acceptTypes(k.class),
		N:          k.n,
		Last:       k.last,
	}
}

// isRepoLink reports whether k identifies a repository link, which records that a repository contains a digest. Only
// the Private flag of a link can change.
func (k cacheKey) isRepoLink() bool {
	return k.kind == tracker.GetManifest || k.kind == tracker.StatBlob
}

func (k cacheKey) isList() bool { return k.kind == tracker.ListTags || k.kind == tracker.ListReferrers }

// Record kinds used for entries in the store.
const (
	tagRecord      = "tag"
	manifestRecord = "manifest"
	blobRecord     = "blob"
	listRecord     = "list"
)

// record returns the record kind and key under which the entry for k is stored.
func (k cacheKey) record() (kind, key string) {
	switch k.kind {
	case tracker.ResolveTag:
		return tagRecord, k.repo.String() + ":" + k.ref.Tag + "\x00" + strconv.Itoa(k.class)
	case tracker.GetManifest:
		return manifestRecord, k.repo.String() + "@" + k.ref.Digest.String()
	case tracker.StatBlob:
		return blobRecord, k.repo.String() + "@" + k.ref.Digest.String()
	}
	return listRecord, fmt.Sprintf("%d %s %s %d %q", k.kind, k.repo, k.ref, k.n, k.last)
}

// keyOfRecord is the inverse of record, for tags and repository links.
func keyOfRecord(kind, key string) (cacheKey, bool) {
	name, class, _ := strings.Cut(key, "\x00")
	image, err := oci.ParseImage(name)
	if err != nil {
		return cacheKey{}, false
	}

	switch kind {
	case manifestRecord:
		return digestKey(image.Repository, image.Digest), true
	case blobRecord:
		return blobKey(image.Repository, image.Digest), true
	}

	k := manifestKey(image.Repository, oci.Reference{Tag: image.Tag}, nil)
	k.class, err = strconv.Atoi(class)
	return k, err == nil
}

// String returns a string that identifies k.
func (k cacheKey) String() string {
	kind, key := k.record()
	return kind + " " + key
}

// ownerKey returns the ring key that determines which server handles queries about k. Blob queries are routed by
// digest, because the blob's owner caches the repository link when it downloads the blob. Other queries are routed by
// repository, so that one server can reuse its connection and token (ADR 47).
func (k cacheKey) ownerKey() string {
	if k.kind == tracker.StatBlob {
		return k.ref.Digest.String()
	}
	return k.repo.String()
}

// acceptClass converts the media types that a client accepts into a bit mask, so that clients that accept the same
// types share one cache entry. Bit i represents oci.ManifestTypes()[i]. A client that accepts */* or lists none of
// these types gets the mask of all types.
func acceptClass(accept []string) int {
	types := oci.ManifestTypes()
	class := 0
	for i, t := range types {
		if slices.Contains(accept, t) {
			class |= 1 << i
		}
	}

	if class == 0 || slices.Contains(accept, "*/*") {
		return 1<<len(types) - 1
	}
	return class
}

func (k cacheKey) accepts(mediaType string) bool {
	return k.acceptsAll(acceptClass([]string{mediaType}))
}

// acceptsAll reports whether k's client class accepts every media type in class.
func (k cacheKey) acceptsAll(class int) bool { return k.class&class == class }

// acceptTypes is the inverse of acceptClass.
func acceptTypes(class int) []string {
	var types []string
	for i, t := range oci.ManifestTypes() {
		if class>>i&1 == 1 {
			types = append(types, t)
		}
	}
	return types
}

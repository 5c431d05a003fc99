package record

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// A Key identifies a tag, manifest, blob or list page in a repository.
type Key struct {
	Kind tracker.Kind
	Repo oci.Repository
	Ref  oci.Reference // zero for a list of tags
	// Class is the client class: the set of media types that a client accepts (see AcceptClass). An upstream may
	// resolve a tag differently for each class.
	Class int
	N     int    // page size for a tag list
	Last  string // tag to start after, or artifact type for referrers
}

// ManifestKey returns the key for a tag or manifest digest. accept is used only for tags; nil means any media type.
func ManifestKey(repo oci.Repository, ref oci.Reference, accept []string) Key {
	if ref.Tag != "" {
		return Key{Kind: tracker.ResolveTag, Repo: repo, Ref: ref, Class: AcceptClass(accept)}
	}
	return DigestKey(repo, ref.Digest)
}

// DigestKey returns the key of the link between repo and the manifest d.
func DigestKey(repo oci.Repository, d oci.Digest) Key {
	return Key{Kind: tracker.GetManifest, Repo: repo, Ref: oci.Reference{Digest: d}}
}

// BlobKey returns the key of the link between repo and the blob d.
func BlobKey(repo oci.Repository, d oci.Digest) Key {
	return Key{Kind: tracker.StatBlob, Repo: repo, Ref: oci.Reference{Digest: d}}
}

// PrivateBlobKey returns the key under which d is recorded as a private blob, regardless of repository.
func PrivateBlobKey(d oci.Digest) Key {
	return BlobKey(oci.Repository{Upstream: "pullonce.invalid", Path: "private"}, d)
}

// ReferrersKey returns the key of the list of manifests whose subject is d. artifactType may be empty.
func ReferrersKey(repo oci.Repository, d oci.Digest, artifactType string) Key {
	return Key{Kind: tracker.ListReferrers, Repo: repo, Ref: oci.Reference{Digest: d}, Last: artifactType}
}

// KeyOf converts another node's query into a key, ignoring fields that do not apply to the query's kind. It returns
// oci.ErrNotFound if a required tag or digest is missing.
func KeyOf(q tracker.Query) (Key, error) {
	k := Key{Kind: q.Kind, Repo: q.Repository}
	switch q.Kind {
	case tracker.ListTags:
		k.N = q.N
		k.Last = q.Last
		return k, nil
	case tracker.ResolveTag:
		k.Ref.Tag = q.Reference.Tag
		k.Class = AcceptClass(q.Accept)
	case tracker.ListReferrers:
		k.Ref.Digest = q.Reference.Digest
		k.Last = q.Last
	case tracker.GetManifest, tracker.StatBlob:
		k.Ref.Digest = q.Reference.Digest
	}

	if k.Ref == (oci.Reference{}) {
		return Key{}, fmt.Errorf("the tag or digest %q is not valid for this type of query (type %d): %w",
			q.Reference, q.Kind, oci.ErrNotFound)
	}
	return k, nil
}

// Query is the inverse of KeyOf.
func (k Key) Query() tracker.Query {
	return tracker.Query{
		Kind:       k.Kind,
		Repository: k.Repo,
		Reference:  k.Ref,
		Accept:     AcceptTypes(k.Class),
		N:          k.N,
		Last:       k.Last,
	}
}

// IsRepoLink reports whether k identifies a repository link, which records that a repository contains a digest. Only
// the access of a link can change.
func (k Key) IsRepoLink() bool {
	return k.Kind == tracker.GetManifest || k.Kind == tracker.StatBlob
}

// IsList reports whether k identifies a list of tags or referrers.
func (k Key) IsList() bool { return k.Kind == tracker.ListTags || k.Kind == tracker.ListReferrers }

// Record kinds used for entries in the store.
const (
	tagRecord      = "tag"
	ManifestRecord = "manifest"
	BlobRecord     = "blob"
	listRecord     = "list"
)

// Record returns the record kind and key under which the entry for k is stored.
func (k Key) Record() (kind, key string) {
	switch k.Kind {
	case tracker.ResolveTag:
		return tagRecord, k.Repo.String() + ":" + k.Ref.Tag + "\x00" + strconv.Itoa(k.Class)
	case tracker.GetManifest:
		return ManifestRecord, k.Repo.String() + "@" + k.Ref.Digest.String()
	case tracker.StatBlob:
		return BlobRecord, k.Repo.String() + "@" + k.Ref.Digest.String()
	}
	return listRecord, fmt.Sprintf("%d %s %s %d %q", k.Kind, k.Repo, k.Ref, k.N, k.Last)
}

// keyOfRecord is the inverse of Record, for tags and repository links.
func keyOfRecord(kind, key string) (Key, bool) {
	name, class, _ := strings.Cut(key, "\x00")
	image, err := oci.ParseImage(name)
	if err != nil {
		return Key{}, false
	}

	switch kind {
	case ManifestRecord:
		return DigestKey(image.Repository, image.Digest), true
	case BlobRecord:
		return BlobKey(image.Repository, image.Digest), true
	}

	k := ManifestKey(image.Repository, oci.Reference{Tag: image.Tag}, nil)
	k.Class, err = strconv.Atoi(class)
	return k, err == nil
}

// String returns a string that identifies k.
func (k Key) String() string {
	kind, key := k.Record()
	return kind + " " + key
}

// OwnerKey returns the ring key that determines which server handles queries about k. Blob queries are routed by
// digest, because the blob's owner caches the repository link when it downloads the blob. Other queries are routed by
// repository, so that one server can reuse its connection and token (ADR 47).
func (k Key) OwnerKey() string {
	if k.Kind == tracker.StatBlob {
		return k.Ref.Digest.String()
	}
	return k.Repo.String()
}

// AcceptClass converts the media types that a client accepts into a bit mask, so that clients that accept the same
// types share one cache entry. Bit i represents oci.ManifestTypes()[i]. A client that accepts */* or lists none of
// these types gets the mask of all types.
func AcceptClass(accept []string) int {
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

// Accepts reports whether k's client class accepts mediaType.
func (k Key) Accepts(mediaType string) bool {
	return k.AcceptsAll(AcceptClass([]string{mediaType}))
}

// AcceptsAll reports whether k's client class accepts every media type in class.
func (k Key) AcceptsAll(class int) bool { return k.Class&class == class }

// AcceptTypes is the inverse of AcceptClass.
func AcceptTypes(class int) []string {
	var types []string
	for i, t := range oci.ManifestTypes() {
		if class>>i&1 == 1 {
			types = append(types, t)
		}
	}
	return types
}

package oci

import (
	"slices"
	"strings"
)

// Image identifies an image by a tag, a digest, or both. Images are comparable.
type Image struct {
	Repository Repository
	Tag        string // optional
	Digest     Digest // optional
}

// Image parses an image name in the syntax used by container engines: "[HOST/]PATH[:TAG][@DIGEST]". A name with neither
// a tag nor a digest has the tag "latest".
func (n Names) Image(text string) (Image, error) {
	name, i, err := splitImage(text)
	if err != nil {
		return Image{}, err
	}

	if i.Tag == "" && i.Digest.IsZero() {
		i.Tag = "latest"
	}
	if i.Repository, err = n.Repository(name, ""); err != nil {
		return Image{}, err
	}
	return i, CheckPath(i.Repository.String())
}

// splitImage parses "NAME[:TAG][@DIGEST]". It returns NAME separately and leaves i.Repository unset.
func splitImage(text string) (name string, i Image, err error) {
	name, digest, hasDigest := strings.Cut(text, "@")
	if hasDigest {
		if i.Digest, err = ParseDigest(digest); err != nil {
			return "", Image{}, err
		}
	}

	if colon := strings.LastIndex(name, ":"); colon > strings.LastIndex(name, "/") {
		name, i.Tag = name[:colon], name[colon+1:]
		err = CheckTag(i.Tag)
	}
	return name, i, err
}

// ParseImage parses the result of Image.String.
func ParseImage(text string) (Image, error) {
	name, i, err := splitImage(text)
	if err != nil {
		return Image{}, err
	}
	upstream, path, _ := strings.Cut(name, "/")
	i.Repository, err = ParseRepository(upstream, path)
	return i, err
}

// String returns "upstream/path:tag@digest", omitting the tag or digest if it is not set.
func (i Image) String() string {
	text := i.Repository.String()
	if i.Tag != "" {
		text += ":" + i.Tag
	}
	if !i.Digest.IsZero() {
		text += "@" + i.Digest.String()
	}
	return text
}

// ByTag returns i without its digest.
func (i Image) ByTag() Image { return Image{Repository: i.Repository, Tag: i.Tag} }

// ByDigest returns i without its tag.
func (i Image) ByDigest() Image { return Image{Repository: i.Repository, Digest: i.Digest} }

// At returns a copy of i with its digest set to d.
func (i Image) At(d Digest) Image { return Image{i.Repository, i.Tag, d} }

// TagSubject returns the digest in a tag such as "sha256-HEX.sig", and zero for other tags. Cosign stores signatures
// under such tags, and clients without the referrers API store referrer lists there (OCI distribution specification,
// "Referrers Tag Schema").
func (i Image) TagSubject() Digest {
	name, _, _ := strings.Cut(i.Tag, ".")
	d, _ := ParseDigest(strings.Replace(name, "-", ":", 1))
	if d == i.Digest { // some tools tag an image with its own digest
		return Digest{}
	}
	return d
}

// SignatureTag returns the tag under which cosign stores the signatures of the manifest d. The tag for a SHA-512 digest
// is too long to be valid.
func SignatureTag(d Digest) string { return d.Algorithm() + "-" + d.Hex() + ".sig" }

// IsSignatureTag reports whether tag has the form that [SignatureTag] returns.
func IsSignatureTag(tag string) bool {
	subject := Image{Tag: tag}.TagSubject()
	return !subject.IsZero() && tag == SignatureTag(subject)
}

// CosignTags returns the tags under which cosign stores the signatures, attestations and SBOMs of the manifest d. The
// tags for a SHA-512 digest are too long to be valid.
func CosignTags(d Digest) []string {
	prefix := d.Algorithm() + "-" + d.Hex()
	return []string{SignatureTag(d), prefix + ".att", prefix + ".sbom"}
}

// IsCosignTag reports whether tag has one of the forms that [CosignTags] returns.
func IsCosignTag(tag string) bool {
	subject := Image{Tag: tag}.TagSubject()
	return !subject.IsZero() && slices.Contains(CosignTags(subject), tag)
}

// MarshalText encodes i in the same format as String.
func (i Image) MarshalText() ([]byte, error) { return []byte(i.String()), nil }

// UnmarshalText sets i to the result of ParseImage.
func (i *Image) UnmarshalText(text []byte) (err error) {
	*i, err = ParseImage(string(text))
	return err
}

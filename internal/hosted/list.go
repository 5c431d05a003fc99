package hosted

import (
	"context"
	"encoding/json"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// catalogPage is the page size for queries of the catalog.
const catalogPage = 1000

// Repositories returns up to n hosted repository paths that sort after last, in byte order. more reports whether there
// is another page. The hidden repositories that hold imports are omitted. Repositories requires a quorum.
func (r *Registry) Repositories(ctx context.Context, n int, last string) (paths []string, more bool, err error) {
	return readPages(n, last, func(after string, n int) ([]string, error) {
		page, err := r.catalog.Repositories(ctx, after, n, false)
		firstImport := slices.IndexFunc(page, func(path string) bool {
			return strings.HasPrefix(path, oci.ImportPaths)
		})
		if firstImport < 0 {
			return page, err
		}

		// Skip the import repositories. "~" sorts after every character that is valid in a name.
		rest, err := r.catalog.Repositories(ctx, oci.ImportPaths+"~", n-firstImport, false)
		return append(page[:firstImport], rest...), err
	})
}

// Tags returns up to n of repo's tags that sort after last. If last is empty, it starts at the beginning. more reports
// whether there is another page. Tags are sorted case-insensitively, as the OCI specification requires, with ties
// broken by byte order.
//
// Tags requires a quorum. It returns oci.ErrNameUnknown if repo does not exist.
func (r *Registry) Tags(
	ctx context.Context, repo oci.Repository, n int, last string,
) (tags []string, more bool, err error) {
	return readPages(n, last, func(after string, n int) ([]string, error) {
		page, known, err := r.catalog.Tags(ctx, repo.Path, after, n, false)
		if err == nil && !known {
			err = oci.ErrNameUnknown
		}

		names := make([]string, 0, len(page))
		for _, t := range page {
			names = append(names, t.Name)
		}
		return names, err
	})
}

// readPages calls read repeatedly to collect up to n names that sort after last. It reads one extra name to detect
// whether another page exists.
func readPages(
	n int, last string, read func(after string, n int) ([]string, error),
) (names []string, more bool, err error) {
	for len(names) <= n {
		want := min(n+1-len(names), catalogPage)
		page, err := read(last, want)
		if err != nil {
			return nil, false, err
		}

		names = append(names, page...)
		if len(page) < want {
			return names, false, nil
		}
		last = names[len(names)-1]
	}

	return names[:n], true, nil
}

// Referrers returns the manifests in repo whose subject is d. If artifactType is not empty, it returns only those of
// that type. An empty list is not an error. Referrers needs a quorum.
func (r *Registry) Referrers(
	ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string,
) ([]Referrer, error) {
	manifests, err := r.catalog.Referrers(ctx, repo.Path, d, artifactType, false)
	return referrersOf(manifests), err
}

// LastKnownReferrersIndex is like ReferrersIndex, but needs no quorum, and may lack the latest changes. The index is
// empty if no server is reachable.
func (r *Registry) LastKnownReferrersIndex(
	ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string,
) ([]byte, error) {
	manifests, _ := r.catalog.Referrers(ctx, repo.Path, d, artifactType, true)
	return IndexOf(referrersOf(manifests))
}

func referrersOf(manifests []*catalog.Manifest) []Referrer {
	out := make([]Referrer, 0, len(manifests))
	for _, m := range manifests {
		out = append(out, Referrer{
			MediaType:    m.Descriptor.MediaType,
			Digest:       m.Descriptor.Digest,
			Size:         m.Descriptor.Size,
			ArtifactType: m.Descriptor.ArtifactType,
			Annotations:  m.Annotations,
		})
	}
	return out
}

// ReferrersIndex returns the result of Referrers as an OCI index.
func (r *Registry) ReferrersIndex(
	ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string,
) ([]byte, error) {
	found, err := r.Referrers(ctx, repo, d, artifactType)
	if err != nil {
		return nil, err
	}
	return IndexOf(found)
}

// IndexOf returns the OCI index that lists these referrers.
func IndexOf(referrers []Referrer) ([]byte, error) {
	return json.Marshal(struct {
		SchemaVersion int        `json:"schemaVersion"`
		MediaType     string     `json:"mediaType"`
		Manifests     []Referrer `json:"manifests"`
	}{2, oci.MediaTypeOCIIndex, append([]Referrer{}, referrers...)})
}

package state

import (
	"context"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// A Reader sends a query to a catalog replica and returns the result. Each method wraps one kind of query and returns
// catalog.ErrNoQuorum if no server responds.
//
// If stale is true, any replica may serve the query, and recent writes may be missing. Otherwise, the result includes
// every write acknowledged before the call.
type Reader func(ctx context.Context, q *catalogpb.Query, stale bool) (*catalogpb.QueryResult, error)

// maxPage is the largest number of items in one query result.
const maxPage = 1000

// Tag returns the manifest that a tag points to, and whether the tag exists.
func (query Reader) Tag(ctx context.Context, repository, tag string, stale bool) (Tag, bool, error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_TAG, Repository: repository, Name: tag}, stale)
	if err != nil || !res.GetFound() {
		return Tag{}, false, err
	}
	tags, err := readTags(res.GetTags())
	if err != nil || len(tags) != 1 {
		return Tag{}, false, err
	}
	return tags[0], true, nil
}

// Tags returns up to n of the repository's tags, starting after the given tag, and reports whether the repository
// exists. n is capped at 1,000.
func (query Reader) Tags(ctx context.Context, repository, after string, n int, stale bool) ([]Tag, bool, error) {
	res, err := query(ctx, &catalogpb.Query{
		Kind:       catalogpb.Query_KIND_TAGS,
		Repository: repository,
		Name:       after,
		Count:      page(n),
	}, stale)
	if err != nil {
		return nil, false, err
	}

	tags, err := readTags(res.GetTags())
	return tags, res.GetFound(), err
}

// Repositories returns up to n repository names, starting after the given name. It omits repositories without
// manifests. n is capped at 1,000.
func (query Reader) Repositories(ctx context.Context, after string, n int, stale bool) ([]string, error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_REPOSITORIES, Name: after, Count: page(n)},
		stale)
	return res.GetNames(), err
}

// Manifest returns the manifest with digest d. It returns oci.ErrNotFound if the repository does not contain the
// manifest, and catalog.ErrNoQuorum if the catalog is unavailable.
func (query Reader) Manifest(ctx context.Context, repository string, d oci.Digest, stale bool) (*Manifest, error) {
	res, err := query(ctx,
		&catalogpb.Query{Kind: catalogpb.Query_KIND_MANIFEST, Repository: repository, Digest: d.String()}, stale)
	if err != nil {
		return nil, err
	}
	if !res.GetFound() || len(res.GetManifests()) != 1 {
		return nil, notFound("manifest %s in %s", d, repository)
	}
	return readManifest(res.GetManifests()[0])
}

// RepoLink returns the link between the repository and blob d, and reports whether it exists.
func (query Reader) RepoLink(ctx context.Context, repository string, d oci.Digest, stale bool) (RepoLink, bool, error) {
	res, err := query(ctx,
		&catalogpb.Query{Kind: catalogpb.Query_KIND_REPO_LINK, Repository: repository, Digest: d.String()}, stale)
	l := res.GetRepoLink()
	return RepoLink{
		Size:  l.GetSize(),
		Index: l.GetIndex(),
		Since: fromNanos(l.GetTime()),
		Used:  res.GetUsed(),
	}, res.GetFound(), err
}

// Referrers returns the repository's manifests that have d as their subject. If artifactType is not empty, it returns
// only manifests of that type.
func (query Reader) Referrers(
	ctx context.Context, repository string, d oci.Digest, artifactType string, stale bool,
) ([]*Manifest, error) {
	res, err := query(ctx, &catalogpb.Query{
		Kind:       catalogpb.Query_KIND_REFERRERS,
		Repository: repository,
		Digest:     d.String(),
		Name:       artifactType,
	}, stale)

	var found []*Manifest
	for _, p := range res.GetManifests() {
		m, err := readManifest(p)
		if err != nil {
			return nil, err
		}
		found = append(found, m)
	}

	return found, err
}

// Pin returns the pin for name and reports whether it exists.
func (query Reader) Pin(ctx context.Context, name string, stale bool) (Pin, bool, error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_PIN, Name: name}, stale)
	if err != nil || !res.GetFound() {
		return Pin{}, false, err
	}
	d, err := readDigest(res.GetPin().GetDigest())
	return Pin{name, d, fromNanos(res.GetPin().GetUntil())}, err == nil, err
}

// Holds reports whether any repository contains d, either as a blob or as a manifest.
func (query Reader) Holds(ctx context.Context, d oci.Digest, stale bool) (bool, error) {
	isHeld, _, err := query.Usage(ctx, d, stale)
	return isHeld, err
}

// page clamps n to a valid page size.
func page(n int) uint32 { return uint32(max(0, min(n, maxPage))) }

// maxScan is the maximum number of repository links scanned for one page of Reader.Unused.
const maxScan = 50_000

// A RepoLinkCursor is a position in a list of repository links. The zero value is the start of the list.
type RepoLinkCursor struct {
	Repository string
	Digest     oci.Digest
}

// An UnusedRepoLink is a repository link whose blob is not referenced by any manifest in that repository.
type UnusedRepoLink struct {
	Repository string
	RepoBlob
	Names int // links and manifests with this digest in all repositories, including this link
}

// RetainsAll returns the result of View.Retains for up to 1,000 digests. If stale is false, it requires a quorum and
// returns catalog.ErrTwoCatalogs if the farm has a conflicting catalog.
func (query Reader) RetainsAll(ctx context.Context, digests []oci.Digest, stale bool) ([]bool, error) {
	if len(digests) > maxPage {
		return nil, fmt.Errorf("%w: a query for %d digests exceeds the limit of %d",
			oci.ErrTooLarge, len(digests), maxPage)
	}
	if len(digests) == 0 {
		return nil, nil
	}

	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_HOLDS_ALL, Digests: oci.Strings(digests)},
		stale)
	if err == nil && len(res.GetHolds()) != len(digests) {
		err = fmt.Errorf("a query for %d digests returned %d results", len(digests), len(res.GetHolds()))
	}
	return res.GetHolds(), err
}

// Unused returns one page of repository links that became unused before the given time. The page starts after the given
// cursor and holds up to n links (at most 1,000). Any page may be empty. next is the cursor for the following page, or
// nil on the last page.
//
// A link can change after it is listed. When removing it, set RemoveRepoLink.IfIndex to the link's Index.
func (query Reader) Unused(
	ctx context.Context, before time.Time, after RepoLinkCursor, n int,
) (repoLinks []UnusedRepoLink, next *RepoLinkCursor, err error) {
	res, err := query(ctx, &catalogpb.Query{
		Kind:       catalogpb.Query_KIND_UNUSED,
		Before:     toNanos(before),
		Count:      page(n),
		Repository: after.Repository,
		Digest:     after.Digest.String(),
	}, false)
	if err != nil {
		return nil, nil, err
	}

	for _, p := range res.GetRepoLinks() {
		d, err := oci.ParseDigest(p.GetDigest())
		if err != nil {
			return nil, nil, fmt.Errorf("read repository link: %w", err)
		}
		repoLink := RepoLink{Size: p.GetSize(), Index: p.GetIndex(), Since: fromNanos(p.GetTime())}
		repoLinks = append(repoLinks, UnusedRepoLink{p.GetRepository(), RepoBlob{d, repoLink}, int(p.GetNames())})
	}

	if res.GetNext() == nil {
		return repoLinks, nil, nil
	}
	d, err := readDigest(res.GetNext().GetDigest())
	return repoLinks, &RepoLinkCursor{res.GetNext().GetRepository(), d}, err
}

const (
	maxSettingsPage  = 1 << 20 // soft limit on the bytes in one query result
	maxSettingsBytes = 64 << 20
)

// Setting returns the value of a setting, or nil when there is none.
func (query Reader) Setting(ctx context.Context, key string, stale bool) ([]byte, error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_SETTING, Name: key}, stale)
	return res.GetValue(), err
}

// SettingAt returns a setting's value and the log index of its last change, for use as SwapSetting.IfIndex. It returns
// nil and 0 if the setting does not exist.
func (query Reader) SettingAt(ctx context.Context, key string, stale bool) (value []byte, index uint64, err error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_SETTING, Name: key}, stale)
	return res.GetValue(), res.GetSettingIndex(), err
}

// Settings returns the settings whose keys begin with prefix, sorted by key. Large results are fetched in pages of
// 1,000 settings or 1 MiB, so they may not be a consistent snapshot. Settings returns oci.ErrTooLarge if the total
// exceeds about 64 MiB, and oci.ErrDenied on an agent.
func (query Reader) Settings(ctx context.Context, prefix string, stale bool) ([]Setting, error) {
	var all []Setting
	for after, size := "", 0; ; {
		res, err := query(ctx, &catalogpb.Query{
			Kind:   catalogpb.Query_KIND_SETTINGS,
			Prefix: prefix,
			Name:   after,
			Count:  maxPage,
		}, stale)
		if err != nil {
			return nil, err
		}

		for _, p := range res.GetSettings() {
			all = append(all, Setting{p.GetKey(), p.GetValue(), p.GetIndex()})
			after = p.GetKey()
			size += len(p.GetKey()) + len(p.GetValue())
		}

		if !res.GetMore() || len(res.GetSettings()) == 0 {
			return all, nil
		}
		if size > maxSettingsBytes {
			return nil, fmt.Errorf("%w: settings with prefix %q exceed the limit of %d bytes",
				oci.ErrTooLarge, prefix, maxSettingsBytes)
		}
	}
}

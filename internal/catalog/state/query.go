package state

import (
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// Query executes a query sent by a Reader. If the requested item does not exist, the result's Found field is false.
// Query returns oci.ErrUnsupported for an unknown query kind, and a parse error for an invalid digest.
func (v View) Query(q *catalogpb.Query) (*catalogpb.QueryResult, error) {
	d, err := readDigest(q.GetDigest())
	if err != nil {
		return nil, err
	}

	res := &catalogpb.QueryResult{Index: v.Index()}
	repository := q.GetRepository()
	name := q.GetName()
	n := min(int(q.GetCount()), maxPage)

	switch q.GetKind() {
	case catalogpb.Query_KIND_TAG:
		t, ok := v.Tag(repository, name)
		if res.Found = ok; ok {
			res.Tags = writeTags(t)
		}
	case catalogpb.Query_KIND_TAGS:
		res.Found = v.HasRepository(repository)
		res.Tags = writeTags(v.Tags(repository, name, n)...)
	case catalogpb.Query_KIND_REPOSITORIES:
		res.Names = v.Repositories(name, n)
	case catalogpb.Query_KIND_MANIFEST:
		m, ok := v.Manifest(repository, d)
		if res.Found = ok; ok {
			res.Manifests = []*catalogpb.Manifest{m.message()}
		}
	case catalogpb.Query_KIND_REPO_LINK:
		l, ok := v.RepoLink(repository, d)
		res.Found = ok
		res.Used = l.Used
		res.RepoLink = &catalogpb.RepoLink{Size: l.Size, Index: l.Index, Time: toNanos(l.Since)}
	case catalogpb.Query_KIND_REFERRERS:
		for _, m := range v.Referrers(repository, d, name) {
			res.Manifests = append(res.Manifests, m.message())
		}
	case catalogpb.Query_KIND_PIN:
		p, ok := v.Pin(name)
		res.Found = ok
		res.Pin = p.message()
	case catalogpb.Query_KIND_PLAN:
		queryPlan(v, q, res)
	case catalogpb.Query_KIND_HOLDS:
		res.Found = v.Holds(d)
		res.Kept = v.Keeps(d)
	case catalogpb.Query_KIND_SETTING, catalogpb.Query_KIND_SETTINGS:
		querySettings(v, q, res)
	case catalogpb.Query_KIND_HOLDS_ALL:
		return res, queryRetainsAll(v, q, res)
	case catalogpb.Query_KIND_EVENTS:
		return res, queryEvents(v, q, res)
	case catalogpb.Query_KIND_REPLACED:
		res.Found = slices.Contains(v.Replaced(), name)
	case catalogpb.Query_KIND_UNUSED:
		queryUnused(v, q, d, res)
	default:
		return nil, fmt.Errorf("%w: the query requires a newer version of p2pd", oci.ErrUnsupported)
	}

	return res, nil
}

// queryRetainsAll implements Reader.RetainsAll. It checks at most maxPage digests.
func queryRetainsAll(v View, q *catalogpb.Query, res *catalogpb.QueryResult) error {
	digests, err := oci.ParseDigests(q.GetDigests()[:min(len(q.GetDigests()), maxPage)])
	for _, d := range digests {
		res.Holds = append(res.Holds, v.Retains(d))
	}
	return err
}

// queryUnused implements Reader.Unused. It adds one page of unused repository links to res, starting after the cursor
// (q.Repository, d). It scans at most maxScan links, so a page can be empty even if more pages follow.
func queryUnused(v View, q *catalogpb.Query, d oci.Digest, res *catalogpb.QueryResult) {
	scanned := 0
	n := max(1, min(int(q.GetCount()), maxPage))
	for l := range v.s.repoLinks.from(repoLinkItem{repository: q.GetRepository(), digest: d}) {
		if l.repository == q.GetRepository() && l.digest == d {
			continue
		}

		if l.index > 0 && l.uses == 0 && l.time < q.GetBefore() {
			res.RepoLinks = append(res.RepoLinks, &catalogpb.RepoLink{
				Repository: l.repository,
				Digest:     l.digest.String(),
				Size:       l.size,
				Index:      l.index,
				Time:       l.time,
				Names:      uint32(v.refCount(l.digest)),
			})
		}

		if scanned++; len(res.RepoLinks) >= n || scanned >= maxScan {
			res.Next = &catalogpb.RepoLink{Repository: l.repository, Digest: l.digest.String()}
			return
		}
	}
}

// querySettings looks up a single setting or lists one page of settings by prefix. The page starts after the key
// q.Name, and res.More reports whether another page follows.
func querySettings(v View, q *catalogpb.Query, res *catalogpb.QueryResult) {
	if q.GetKind() == catalogpb.Query_KIND_SETTING {
		s, ok := v.SettingAt(q.GetName())
		res.Found = ok
		res.Value = s.Value
		res.SettingIndex = s.Index
		return
	}

	size := 0
	for s := range v.Settings(q.GetPrefix(), q.GetName()) {
		if len(res.Settings) >= min(int(q.GetCount()), maxPage) || size >= maxSettingsPage {
			res.More = true
			return
		}
		res.Settings = append(res.Settings, &catalogpb.Setting{Key: s.Key, Value: s.Value, Index: s.Index})
		size += len(s.Key) + len(s.Value)
	}
}

func writeTags(tags ...Tag) []*catalogpb.Tag {
	wire := make([]*catalogpb.Tag, 0, len(tags))
	for _, t := range tags {
		wire = append(wire, &catalogpb.Tag{Tag: t.Name, Digest: t.Digest.String(), Index: t.Index})
	}
	return wire
}

func readTags(wire []*catalogpb.Tag) ([]Tag, error) {
	tags := make([]Tag, 0, len(wire))
	for _, p := range wire {
		d, err := oci.ParseDigest(p.GetDigest())
		if err != nil {
			return nil, fmt.Errorf("read tag: %w", err)
		}
		tags = append(tags, Tag{p.GetTag(), d, p.GetIndex()})
	}
	return tags, nil
}

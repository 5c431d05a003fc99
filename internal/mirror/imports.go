package mirror

import (
	"context"
	"encoding/json"
	"errors"
	"net/url"
	"strconv"

	"github.com/pullonce/pullonce/internal/farm/timing"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// An importBackend serves an upstream image that an operator has imported from an archive. The image is stored in a
// hidden hosted repository (ADR 35), and any client may read it.
type importBackend struct{ hostedBackend }

func (importBackend) allow(context.Context, auth.Caller) error { return nil }
func (importBackend) isPublic(context.Context) bool            { return true }

// referrers returns the last known list if the catalog has no quorum, so that the imported image can still be pulled.
func (s importBackend) referrers(ctx context.Context) (Page, error) {
	page, err := s.hostedBackend.referrers(ctx)
	if !errors.Is(err, oci.ErrNoQuorum) {
		return page, err
	}

	s.m.metrics.staleResponses.Inc()
	raw, err := s.m.hosted.LastKnownReferrersIndex(ctx, s.Repo, s.Ref.Digest, s.Last)
	return Page{Raw: raw, Filtered: true, Stale: true}, err
}

// exists reports whether the requested content was imported. The signatures and referrers of an imported manifest
// always count as imported, so that clients do not wait for the upstream. If the catalog is unavailable, exists returns
// false.
func (s importBackend) exists(ctx context.Context) bool {
	d := s.Ref.Digest
	switch s.Kind {
	case tracker.StatBlob:
		_, err := s.blobSize(ctx)
		return err == nil
	case tracker.ResolveTag:
		if _, err := s.currentDigest(ctx); err == nil {
			return true
		}
		if d = (oci.Image{Tag: s.Ref.Tag}).TagSubject(); d.IsZero() {
			return false
		}
	}

	_, err := s.m.hosted.ResolveManifest(ctx, s.Repo, d)
	return err == nil
}

// maxImportedTags is the maximum page size for imported tags.
const maxImportedTags = 10_000

// tagsWithImports returns a page of tags from the upstream. If the upstream is unreachable or lacks the repository, it
// lists the imported tags instead.
func (m *Mirror) tagsWithImports(ctx context.Context, k cacheKey) (Page, error) {
	waiting, cancel := context.WithTimeout(ctx, timing.StaleWait)
	defer cancel()

	page, err := m.list(waiting, k)
	if !isOutage(err) && !isMissing(err) {
		return page, err
	}

	n := maxImportedTags
	if k.N > 0 {
		n = min(n, k.N)
	}
	tags, more, err := m.hosted.Tags(ctx, oci.ImportRepository(m.cfg.HostedPrefix, k.Repo), n, k.Last)
	if err != nil {
		return Page{}, err
	}

	page = Page{Stale: true}
	if more {
		page.LinkHeader = "<?" +
			url.Values{"n": {strconv.Itoa(n)}, "last": {tags[len(tags)-1]}}.Encode() + `>; rel="next"`
	}
	page.Raw, err = json.Marshal(map[string]any{"name": k.Repo.Path, "tags": append([]string{}, tags...)})
	return page, err
}

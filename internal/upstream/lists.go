package upstream

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	maxTagsBytes      = 16 << 20 // some registries send all tags in one page
	minPageBytes      = 16 << 10 // each page counts as at least this size, which bounds the number of pages
	minCursorPage     = 100      // minimum page size, in tags, when Tags has to merge pages
	maxReferrersPages = 64
)

// Tags returns one page of a repository's tags as JSON. If last is not empty, the page starts after that tag. n is the
// requested page size, or 0 for the upstream's default. nextPage is the Link header value for the next page, or "" on
// the final page.
//
// nextPage uses only the pagination parameters of the OCI distribution specification. If the upstream uses other
// parameters, Tags fetches the remaining pages and merges them into one.
func (c *Client) Tags(ctx context.Context, path string, n int, last string) (raw []byte, nextPage string, err error) {
	query := url.Values{}
	if n > 0 {
		query.Set("n", strconv.Itoa(n))
	}
	if last != "" {
		query.Set("last", last)
	}

	all := tagList{Tags: []string{}}
	for size := 0; ; {
		raw, next, err := c.tagsPage(ctx, path, query)
		if err != nil {
			return nil, "", err
		}

		var page tagList
		err = json.Unmarshal(raw, &page)
		noList := page.Name == "" && page.Tags == nil
		needsNoMerge := next == "" || isStandardTagPage(next)
		switch {
		case err != nil || noList:
			return nil, "", c.wrapError(ctx, "list tags of "+path,
				fmt.Errorf("%w: response is not a valid tag list", oci.ErrUnavailable))
		case size == 0 && needsNoMerge:
			return raw, linkHeader(next), nil
		case n > 0 && n < minCursorPage:
			return c.Tags(ctx, path, minCursorPage, last)
		}

		all.Name = page.Name
		all.Tags = append(all.Tags, page.Tags...)
		if needsNoMerge {
			raw, err = json.Marshal(all)
			return raw, linkHeader(next), err
		}

		size += max(len(raw), minPageBytes)
		if size > maxTagsBytes {
			return nil, "", c.wrapError(ctx, "list tags of "+path,
				fmt.Errorf("%w: the limit is %d bytes", oci.ErrTooLarge, maxTagsBytes))
		}

		if query, err = nextQuery(next); err != nil {
			return nil, "", c.wrapError(ctx, "list tags of "+path, err)
		}
	}
}

type tagList struct {
	Name string   `json:"name"`
	Tags []string `json:"tags"`
}

func (c *Client) tagsPage(ctx context.Context, path string, query url.Values) (raw []byte, next string, err error) {
	a, err := c.open(ctx, request{
		method:     http.MethodGet,
		repository: path,
		path:       "tags/list",
		query:      query,
		accept:     "application/json",
		operation:  "list tags of " + path,
	})
	if err != nil {
		return nil, "", err
	}

	raw, err = a.readAll(maxTagsBytes)
	return raw, nextPageURL(a.header.Values("Link")), err
}

// isStandardTagPage reports whether the next-page URL uses only the parameters in the OCI distribution specification:
// "last", which must be a valid tag, and optionally "n" and "ns".
func isStandardTagPage(next string) bool {
	u, err := url.Parse(next)
	if err != nil {
		return false
	}

	query := u.Query()
	last := query.Get("last")
	query.Del("last")
	query.Del("n")
	query.Del("ns")
	return len(query) == 0 && oci.CheckTag(last) == nil
}

func linkHeader(next string) string {
	if next == "" {
		return ""
	}
	return "<" + next + `>; rel="next"`
}

// Referrers returns an OCI index of all manifests whose subject is d. If artifactType is set, filtered reports whether
// the upstream applied that filter.
//
// If the upstream lacks the referrers API, Referrers reads the fallback tag defined by the OCI distribution
// specification. A missing tag yields an empty index.
func (c *Client) Referrers(
	ctx context.Context, path string, d oci.Digest, artifactType string,
) (raw []byte, filtered bool, err error) {
	r := request{
		method:     http.MethodGet,
		repository: path,
		path:       "referrers/" + d.String(),
		query:      url.Values{},
		accept:     oci.MediaTypeOCIIndex,
		operation:  "list referrers of " + d.String() + " in " + path,
	}
	if artifactType != "" {
		r.query.Set("artifactType", artifactType)
	}

	var all []json.RawMessage
	size := 0
	for i := range maxReferrersPages {
		raw, header, err := c.referrersPage(ctx, r)
		if err != nil {
			return nil, false, err
		}
		if raw == nil {
			raw, err := c.referrersTag(ctx, path, d)
			return raw, false, err
		}

		var page referrersIndex
		err = json.Unmarshal(raw, &page)
		noIndex := page.SchemaVersion == 0 && page.Manifests == nil
		if err != nil || noIndex {
			return nil, false, c.wrapError(ctx, r.operation,
				fmt.Errorf("%w: the response from the referrers API is not a valid image index", oci.ErrUnavailable))
		}

		size += len(raw)
		if size > oci.MaxManifestBytes {
			return nil, false, c.wrapError(ctx, r.operation,
				fmt.Errorf("%w: more than %d bytes", oci.ErrTooLarge, oci.MaxManifestBytes))
		}
		all = append(all, page.Manifests...)

		next := nextPageURL(header.Values("Link"))
		if next == "" {
			if i > 0 {
				raw, err = marshalIndex(all)
			}
			return raw, artifactType != "" && header.Get("OCI-Filters-Applied") != "", err
		}
		if r.query, err = nextQuery(next); err != nil {
			return nil, false, c.wrapError(ctx, r.operation, err)
		}
	}

	return nil, false, c.wrapError(ctx, r.operation,
		fmt.Errorf("%w: more than %d pages", oci.ErrTooLarge, maxReferrersPages))
}

// referrersPage returns one page of referrers. When the upstream lacks the referrers API, the page and the error are
// nil.
func (c *Client) referrersPage(ctx context.Context, r request) ([]byte, http.Header, error) {
	a, err := c.open(ctx, r)
	switch {
	case errors.Is(err, oci.ErrNotFound), errors.Is(err, oci.ErrNameUnknown), errors.Is(err, oci.ErrUnsupported),
		// Some registries without the referrers API redirect to a nonexistent page.
		errors.Is(err, ErrStorage), errors.Is(err, errNotImplemented), isStatusError(err):
		return nil, nil, nil
	case err != nil:
		return nil, nil, err
	}

	t := mediaType(a.header.Get("Content-Type"))
	mayBeIndex := t == oci.MediaTypeOCIIndex || isGenericType(t)
	if !mayBeIndex || t == "text/html" {
		_ = a.Close()
		return nil, nil, nil
	}

	raw, err := a.readAll(oci.MaxManifestBytes)
	return raw, a.header, err
}

// referrersTag returns the index stored under the referrers fallback tag for d. It returns an empty index if there is
// none.
func (c *Client) referrersTag(ctx context.Context, path string, d oci.Digest) ([]byte, error) {
	tag := d.Algorithm() + "-" + d.Hex()[:min(len(d.Hex()), 64)]
	mediaType, raw, _, err := c.Manifest(ctx, path, tag, []string{oci.MediaTypeOCIIndex})
	switch {
	case errors.Is(err, oci.ErrNotFound):
		if err := c.checkVisible(ctx, path, d); err != nil {
			return nil, err
		}
		return marshalIndex(nil)
	case err != nil:
		return nil, err
	case mediaType != oci.MediaTypeOCIIndex:
		return marshalIndex(nil)
	}

	return raw, nil
}

// checkVisible returns nil if c's identity can read the repository. Some upstreams respond to unauthorized requests
// with 404, so that status alone does not show that content is missing.
//
// checkVisible first resolves the manifest with digest d. If the manifest is not found, it tries the repository's first
// tag, unless c uses a client's credentials.
func (c *Client) checkVisible(ctx context.Context, path string, d oci.Digest) error {
	_, _, err := c.Resolve(ctx, path, d.String(), nil)
	if errors.Is(err, oci.ErrNotFound) && c.identity != identityClient && c.canReadFirstTag(ctx, path) {
		return nil
	}
	return err
}

// canReadFirstTag reports whether this identity can list the repository's tags and resolve the first tag, if any.
// Listing alone is insufficient, because an upstream may allow listing but deny pulls.
func (c *Client) canReadFirstTag(ctx context.Context, path string) bool {
	raw, _, err := c.tagsPage(ctx, path, url.Values{"n": {"1"}})
	var page tagList
	if err == nil && json.Unmarshal(raw, &page) == nil && len(page.Tags) > 0 {
		_, _, err = c.Resolve(ctx, path, page.Tags[0], nil)
	}
	return err == nil
}

// referrersIndex is an OCI image index with unparsed entries.
type referrersIndex struct {
	SchemaVersion int               `json:"schemaVersion"`
	MediaType     string            `json:"mediaType"`
	Manifests     []json.RawMessage `json:"manifests"`
}

func marshalIndex(manifests []json.RawMessage) ([]byte, error) {
	if manifests == nil {
		manifests = []json.RawMessage{} // encode as [] rather than null
	}
	return json.Marshal(referrersIndex{SchemaVersion: 2, MediaType: oci.MediaTypeOCIIndex, Manifests: manifests})
}

// nextQuery returns the query parameters of the next page's URL. It ignores the rest of the URL, so that a Link header
// cannot send the request to another host.
func nextQuery(next string) (url.Values, error) {
	u, err := url.Parse(next)
	if err != nil || u.RawQuery == "" {
		return nil, fmt.Errorf("%w: the Link header does not point to a valid next page", oci.ErrUnavailable)
	}
	return u.Query(), nil
}

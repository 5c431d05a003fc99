package pushapi

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"strconv"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi/wire"
)

const maxPage = 10_000

// repositoryList handles GET /v2/_catalog. It responds with one page of the hosted repositories that the client may
// list.
func (h *Handler) repositoryList(w http.ResponseWriter, r *http.Request, q wire.Request) error {
	n, err := wire.PageSize(q.Query.N)
	if err != nil {
		return err
	}

	names := []string{}
	prefix := h.registry.Prefix() + "/"
	if usesFarmName(r) {
		prefix = ""
	}

	if q.Query.N == "" || n > 0 {
		ctx, cancel := h.withFirstByteTimeout(r)
		defer cancel()
		paths, more, err := h.listVisible(ctx, pageOf(n), trimPrefix(q.Query.Last, prefix))
		if err != nil {
			return wire.ContextError(ctx, err)
		}

		for _, path := range paths {
			names = append(names, prefix+path)
		}
		setLinkHeaderAfter(w.Header(), r.URL.Path, q.Query, pageOf(n), names, more)
	}

	body, err := json.Marshal(map[string][]string{"repositories": names})
	if err != nil {
		return err
	}
	return h.bodies.WriteJSON(w, "application/json", body)
}

// listVisible returns up to n repository paths that sort after last, skipping any that the client may not list. more
// reports whether there is another page. The result reveals nothing about the skipped repositories.
func (h *Handler) listVisible(ctx context.Context, n int, last string) (page []string, more bool, err error) {
	if err := h.loginToList(ctx); err != nil {
		return nil, false, err
	}

	if h.everywhere(ctx, auth.List) {
		return h.registry.Repositories(ctx, n, last)
	}

	for {
		paths, more, err := h.registry.Repositories(ctx, maxPage, last)
		if err != nil {
			return nil, false, err
		}

		for _, path := range paths {
			err := h.allow(ctx, path, auth.List)
			if err != nil && !oci.IsDenial(err) {
				return nil, false, err
			}

			if err == nil && len(page) == n {
				return page, true, nil
			}
			if err == nil {
				page = append(page, path)
			}
		}

		if ctx.Err() != nil || !more || len(paths) == 0 {
			return page, false, ctx.Err()
		}
		last = paths[len(paths)-1]
	}
}

// loginToList verifies the credentials of a client that lists repositories. A client that uses the farm's name must log
// in, because oras and regctl send credentials only after a challenge, and would otherwise receive a partial list.
func (h *Handler) loginToList(ctx context.Context) error {
	c := auth.CallerOf(ctx)
	if c.Authorization == "" && !c.UsesFarmName {
		return nil
	}

	err := h.Login(ctx, c)
	if e, ok := errors.AsType[*auth.UnauthorizedError](err); ok && strings.HasPrefix(e.Challenge, "Bearer ") {
		e.Challenge += `,scope="registry:catalog:*"` // regctl requests a token only for the scope in the challenge
	}
	return err
}

// trimPrefix is like strings.TrimPrefix, but does not trim if the result would be empty.
func trimPrefix(last, prefix string) string {
	if len(last) > len(prefix) && last[:len(prefix)] == prefix {
		return last[len(prefix):]
	}
	return last
}

// tags serves one page of a hosted repository's tag list. If the client requests n=0, the list is empty.
func (h *Handler) tags(w http.ResponseWriter, r *http.Request, q wire.Request) error {
	n, err := wire.PageSize(q.Query.N)
	if err != nil {
		return err
	}

	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()

	none := q.Query.N != "" && n == 0
	if none {
		n = 1
	}
	tags, more, err := h.registry.Tags(ctx, q.Repo, pageOf(n), q.Query.Last)
	if err != nil {
		return wire.ContextError(ctx, err)
	}

	if none || tags == nil {
		tags = []string{} // encode as [] rather than null
	}
	setLinkHeaderAfter(w.Header(), r.URL.Path, q.Query, pageOf(n), tags, more)
	return h.bodies.WriteJSON(w, "application/json", wire.TagList(q.Name, tags))
}

// referrers serves the referrers API for a hosted repository. As the OCI distribution specification requires, it
// responds with an empty index if there are no referrers, even for an unknown digest or repository.
//
// Without a quorum, Docker gets the last known list, because it would abandon the pull after an error. Other clients
// get the error, because tools that copy images could otherwise drop a signature and report success.
func (h *Handler) referrers(w http.ResponseWriter, r *http.Request, q wire.Request) error {
	ctx, cancel := h.withFirstByteTimeout(r)
	defer cancel()

	var body []byte
	found, err := h.registry.Referrers(ctx, q.Repo, q.Digest, q.Query.ArtifactType)
	switch {
	case err == nil, errors.Is(err, oci.ErrNotFound), errors.Is(err, oci.ErrNameUnknown):
		body, err = hosted.IndexOf(found)
	case errors.Is(err, oci.ErrNoQuorum) && wire.IsContainerdDocker(r.UserAgent()):
		w.Header().Set("Warning", `299 - "the catalog has no quorum; referrers may be missing"`)
		body, err = h.registry.LastKnownReferrersIndex(ctx, q.Repo, q.Digest, q.Query.ArtifactType)
	}
	if err != nil {
		return wire.ContextError(ctx, err)
	}

	if q.Query.ArtifactType != "" {
		w.Header().Set("OCI-Filters-Applied", "artifactType")
	}
	return h.bodies.WriteJSON(w, oci.MediaTypeOCIIndex, body)
}

func pageOf(n int) int { return min(cmp.Or(n, maxPage), maxPage) }

// setLinkHeaderAfter sets a Link header that points to the next page of a list, if there is one.
func setLinkHeaderAfter(header http.Header, path string, q wire.Query, n int, page []string, more bool) {
	if !more || len(page) == 0 {
		return
	}
	wire.SetLinkHeader(header, path, q, url.Values{"n": {strconv.Itoa(n)}, "last": {page[len(page)-1]}})
}

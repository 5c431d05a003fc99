package mirror

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/lru"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/upstream"
	"github.com/pullonce/pullonce/transfer"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// Upstreams sends requests to the registries outside the farm, each with the credential that can read the repository. It
// implements transfer.Upstream. Close it when nothing uses it any more.
type Upstreams struct {
	cfg          Config
	trusted      trustedNodes
	clients      map[string]*upstream.Client // by name
	links        *links
	visibilities *visibilities
	credentials  *ClientCredentials
	sizeless     *lru.Cache[string, struct{}] // "repository@digest" of blobs whose size the upstream has not said lately
	shares       sync.Map                     // requestShare to its *semaphore.Weighted, see enterShare
}

// Upstreams.sizeless holds at most maxSizeless blobs, each for the time sizelessFor.
const maxSizeless, sizelessFor = 1024, time.Minute

// OpenUpstreams returns the clients of all configured upstreams. It sends no request, so an upstream may be down. If configurations
// are invalid, it returns all their errors, joined.
//
// trusted reports whether a node may vote in this farm; nil means that all may. An upstream's answer that other nodes have passed on
// counts only while these nodes are trusted.
func OpenUpstreams(cfg Config, store *blobstore.Store, trusted func(id string) bool, log *slog.Logger) (*Upstreams, error) {
	u := &Upstreams{cfg: cfg, trusted: trusted, clients: make(map[string]*upstream.Client), links: newLinks(store, trusted, log)}
	u.visibilities = newVisibilities(store, trusted, u.tagTTL, u.isOpen, log)
	u.sizeless = lru.New[string, struct{}](maxSizeless, sizelessFor)
	u.credentials = newClientCredentials(u.client)
	limit := upstream.NewLimit(cfg.UpstreamRate)
	var errs []error
	for name, one := range cfg.Upstreams {
		one.Client.Name, one.Client.Shared = name, limit
		client, err := upstream.New(one.Client, log.With(slog.String("upstream", name)))
		if err != nil {
			errs = append(errs, fmt.Errorf("upstream %s: %w", name, err))
			continue
		}
		u.clients[name] = client
	}
	return u, errors.Join(errs...)
}

// Close closes idle connections.
func (u *Upstreams) Close() {
	for _, c := range u.clients {
		c.Close()
	}
}

// Reload drops all remembered tokens and credentials, so that changed files are read again.
func (u *Upstreams) Reload() {
	for _, c := range u.clients {
		c.Forget()
	}
}

// Credentials returns the credentials of clients. Packages tracker and transfer get tokens from it for other nodes.
func (u *Upstreams) Credentials() *ClientCredentials { return u.credentials }

// Stats returns the totals of each upstream by name.
func (u *Upstreams) Stats() map[string]upstream.Stats {
	all := make(map[string]upstream.Stats, len(u.clients))
	for name, c := range u.clients {
		all[name] = c.Stats()
	}
	return all
}

// Ping fails unless the configured upstream with that name answers like a registry.
func (u *Upstreams) Ping(ctx context.Context, name string) error { return u.clients[name].Ping(ctx) }

// Reachable reports whether the upstream with that name answers at all. It blocks until then, or until ctx ends.
func (u *Upstreams) Reachable(ctx context.Context, name string) bool {
	err := u.clients[name].Ping(ctx)
	return err == nil || !errors.Is(err, oci.ErrUnavailable) && ctx.Err() == nil
}

// client returns the client of a repository's upstream. It fails with oci.ErrNameUnknown when none is configured.
func (u *Upstreams) client(repo oci.Repository) (*upstream.Client, error) {
	c, ok := u.clients[repo.Upstream]
	if !ok {
		return nil, fmt.Errorf("%w: upstream %.100q is not configured", oci.ErrNameUnknown, repo.Upstream)
	}
	return c, nil
}

// tagTTL returns how long the digest of a tag in repo is used before the upstream is asked again. All tags, lists and
// private repositories of one upstream have the same; a TTL for each repository would be chosen here.
func (u *Upstreams) tagTTL(repo oci.Repository) time.Duration {
	return u.cfg.Upstreams[repo.Upstream].TagTTL
}

// isShared reports whether the configuration lets every client read what the farm's own credential can read in repo.
func (u *Upstreams) isShared(repo oci.Repository) bool {
	return slices.ContainsFunc(u.cfg.Upstreams[repo.Upstream].Shared, func(p access.Pattern) bool { return p.Match(repo.Path) })
}

// isOpen reports whether every client may read repo, whose visibility is v: it is public, or the configuration shares it and the
// farm's own credential can read it.
func (u *Upstreams) isOpen(repo oci.Repository, v visibility) bool {
	return v.public() || v.FarmMayRead && u.isShared(repo)
}

// closes reports whether repo has stopped being open to every client between two visibilities. That is so when the argument before opens
// repo, and v is newer and does not.
func (u *Upstreams) closes(repo oci.Repository, v, before visibility) bool {
	return v.At.After(before.At) && u.isOpen(repo, before) && !u.isOpen(repo, v)
}

// An identity is what a request to an upstream is authenticated as: anonymous, the farm, or one client.
type identity struct {
	upstream.Identity
	anonymous bool
	client    upstream.Secret // the client's credential; "" for the other two
}

// localReader returns the reader for clients of this node.
func localReader(repo oci.Repository) transfer.Reader { return transfer.Reader{Repository: repo} }

// identities returns the identities to try for reading a repository, in this order: anonymous, the farm's credential,
// credentials of this node's clients, r.Token. If the repository is known not to be public and there is any credential, anonymous
// is left out. For another node, it leaves out this node's clients, and the farm's credential unless the repository is shared.
func (u *Upstreams) identities(client *upstream.Client, r transfer.Reader) []identity {
	repo := r.Repository
	v, _, known := u.visibilities.get(repo)
	var withCredential []identity
	if client.HasCredentials(repo.Path) && (r.Node == "" || u.isShared(repo)) {
		withCredential = append(withCredential, identity{Identity: upstream.Farm()})
	}
	var secrets []upstream.Secret
	if r.Node == "" {
		secrets = u.credentials.list(repo)
	}
	if r.Token != "" {
		secrets = append(secrets, upstream.Secret("Bearer "+r.Token))
	}
	for _, secret := range secrets {
		withCredential = append(withCredential, identity{Identity: upstream.ClientIdentity(secret), client: secret})
	}
	anonymous := identity{Identity: upstream.Anonymous(), anonymous: true}
	if known && !v.public() && len(withCredential) > 0 {
		return withCredential
	}
	return slices.Insert(withCredential, 0, anonymous)
}

// ask calls request with the identities that r permits until one succeeds, and otherwise returns the last error. It records a private
// read that succeeds. It caches that the repository is private or hidden when the answers show that. It deletes clients' credentials
// that the upstream answers with 401.
func (u *Upstreams) ask(ctx context.Context, r transfer.Reader, request func(who identity, c *upstream.Client) error) error {
	shown, err := u.tryIdentities(ctx, r, u.recordingPrivateReads(r.Repository, request))
	u.cacheVisibility(r.Repository, shown, err)
	return err
}

// askForBlob calls request, which reads a blob, as ask does, and returns the last error. After a final oci.ErrDenied it caches no
// visibility: upstreams forbid single layers of public repositories.
func (u *Upstreams) askForBlob(ctx context.Context, r transfer.Reader, request func(who identity, c *upstream.Client) error) error {
	shown, err := u.tryIdentities(ctx, r, u.recordingPrivateReads(r.Repository, request))
	if !errors.Is(err, oci.ErrDenied) {
		u.cacheVisibility(r.Repository, shown, err)
	}
	return err
}

// isPrivateRead reports whether a read as who may get content that other clients must not see. That is so for a client's credential,
// and for the farm's credential unless repo is shared.
func (u *Upstreams) isPrivateRead(repo oci.Repository, who identity) bool {
	return !who.anonymous && (who.client != "" || !u.isShared(repo))
}

// recordingPrivateReads returns a function that calls request, and records each private read in repo that succeeds.
func (u *Upstreams) recordingPrivateReads(repo oci.Repository, request func(identity, *upstream.Client) error) func(identity, *upstream.Client) error {
	return func(who identity, c *upstream.Client) error {
		err := request(who, c)
		if err == nil && u.isPrivateRead(repo, who) {
			u.visibilities.addPrivateRead(repo)
		}
		return err
	}
}

// cacheVisibility caches that repo is private if the upstream has refused the anonymous request. It caches that repo is hidden if
// the anonymous request got "not found" and a credential then succeeded. shown and err are the results of tryIdentities.
func (u *Upstreams) cacheVisibility(repo oci.Repository, shown visibility, err error) {
	if shown.Kind == tracker.Private || shown.Kind == tracker.Hidden && err == nil {
		u.visibilities.set(repo, shown)
	}
}

// askForList calls request, which gets a list of tags or referrers, with one identity after another until one succeeds. It
// returns the last error. After a refusal it does not cache that repo is private: some upstreams refuse lists of repositories
// that everybody may pull from.
func (u *Upstreams) askForList(ctx context.Context, r transfer.Reader, request func(who identity, c *upstream.Client) error) error {
	repo := r.Repository
	if v, fresh, known := u.visibilities.get(repo); known && !v.public() && !fresh {
		// The repository may be public by now, and anonymous clients get no list that a credential has read.
		anonymous := identity{Identity: upstream.Anonymous(), anonymous: true}
		if c, err := u.client(repo); err == nil && request(anonymous, c.As(anonymous.Identity)) == nil {
			return nil
		}
	}
	_, err := u.tryIdentities(ctx, r, request)
	return err
}

// errWithCredential marks the error of a private read that got no answer from the upstream.
var errWithCredential = errors.New("request with a credential")

// tryIdentities calls request with the identities that r permits, one after another, until one succeeds. It returns the last
// error, and what the answers show about the repository: Private or Hidden if the anonymous request has failed for that reason,
// and otherwise UnknownVisibility. It caches neither.
//
// It tries the next identity only after a refusal, "not found" or a rate limit. It deletes a client's credential that gets a
// 401. The error may also be an errWithCredential. A rate limit does not replace the "not found" that a client's credential has got.
//
// A rate limit for the anonymous request proves nothing about the repository, so it must cause no first private read. After it,
// credentials of clients are tried only if a private read is recorded, and the farm's only if the repository is shared.
func (u *Upstreams) tryIdentities(ctx context.Context, r transfer.Reader, request func(who identity, c *upstream.Client) error) (shown visibility, err error) {
	repo := r.Repository
	client, err := u.client(repo)
	if err != nil {
		return visibility{}, err
	}
	var missing error // the upstream's "not found" for a client's credential
	limited := false  // the anonymous request has hit a rate limit
	for _, who := range u.identities(client, r) {
		if limited && u.isPrivateRead(repo, who) && (who.client == "" || u.visibilities.store.LastPrivateRead(repo).IsZero()) {
			continue
		}
		err = request(who, client.As(who.Identity))
		limited = limited || who.anonymous && isRateLimited(err)
		if isUnreachable(err) && u.isPrivateRead(repo, who) {
			err = fmt.Errorf("%w: %w", errWithCredential, err)
		}
		shown.At = time.Now()
		switch {
		case err == nil:
			shown.FarmMayRead = shown.Kind != tracker.UnknownVisibility && who.client == ""
			return shown, nil
		case who.anonymous && isRefused(err):
			shown.Kind = tracker.Private
		case who.anonymous && isMissing(err): // it is hidden if another identity succeeds
			shown.Kind = tracker.Hidden
		case who.client != "" && isMissing(err):
			missing = err
		case who.client != "" && errors.Is(err, oci.ErrUnauthorized):
			u.credentials.remove(repo, who.client)
		}
		if ctx.Err() != nil || !isMissing(err) && !isRefused(err) && !isRateLimited(err) {
			break
		}
	}
	if missing != nil && isRateLimited(err) { // otherwise a client that has used up its limit would keep deleted tags alive
		return shown, missing
	}
	return shown, err
}

// Blob implements transfer.Upstream: it opens n bytes of a blob from off, or the rest with n < 0. The caller closes the Body.
// It tries the identities that r permits one after another. Success proves that the repository has the blob, so that link is
// stored. It fails with oci.ErrDenied when the upstream's storage refuses the blob, with an *oci.MismatchError when off > 0
// and the blob has no such range, and otherwise with the upstream's last error.
func (u *Upstreams) Blob(ctx context.Context, r transfer.Reader, d oci.Digest, off, n int64) (transfer.Body, error) {
	var s *upstream.Stream
	err := u.askForBlob(ctx, r, func(_ identity, c *upstream.Client) (err error) {
		s, err = c.Stream(ctx, r.Repository.Path, d, off, n)
		return err
	})
	switch {
	case errors.Is(err, upstream.ErrStorage): // unlike ErrUnavailable, this ends all attempts
		return transfer.Body{}, fmt.Errorf("%w: %v", oci.ErrDenied, err) //nolint:errorlint // it must not be ErrUnavailable
	case errors.Is(err, upstream.ErrNoRange) && off > 0:
		return transfer.Body{}, fmt.Errorf("%v: %w", err, &oci.MismatchError{Digest: d, Piece: -1}) //nolint:errorlint // as above
	case err != nil:
		return transfer.Body{}, err
	}
	u.links.add(r.Repository, d, s.Size())
	return transfer.Body{ReadCloser: s, End: s.End(), Size: s.Size(), Skip: s.Skip()}, nil
}

// StatBlob asks the upstream for the size of a blob in bytes. The size is not verified. It is -1 if the upstream announces none; StatBlob
// then returns -1 without a request for sizelessFor. It tries the identities that r permits one after another. After success it stores
// that the repository has the blob. It fails with the upstream's last error, such as oci.ErrNotFound.
func (u *Upstreams) StatBlob(ctx context.Context, r transfer.Reader, d oci.Digest) (int64, error) {
	repo := r.Repository
	key := repo.String() + "@" + d.String()
	if _, ok := u.sizeless.Get(key); ok { // such an upstream starts to send the whole blob for each question
		return -1, nil
	}
	var size int64
	err := u.askForBlob(ctx, r, func(_ identity, c *upstream.Client) (err error) {
		if size, err = c.StatBlob(ctx, repo.Path, d); err == nil && size < 0 {
			u.sizeless.Set(key, struct{}{})
		}
		return err
	})
	if err != nil {
		return 0, err
	}
	u.links.addDurably(repo, d, size)
	return size, nil
}

// MeasureBlob implements transfer.Upstream: it reads the whole blob and returns the number of bytes that match the digest.
// claimed is the size in a manifest, or 0. MeasureBlob tries the identities that r permits one after another. After success
// it stores that the repository has the blob. It fails with an *oci.MismatchError or the upstream's last error.
func (u *Upstreams) MeasureBlob(ctx context.Context, r transfer.Reader, d oci.Digest, claimed int64) (int64, error) {
	var size int64
	err := u.askForBlob(ctx, r, func(_ identity, c *upstream.Client) (err error) {
		size, err = c.MeasureBlob(ctx, r.Repository.Path, d, claimed)
		return err
	})
	if err != nil {
		return 0, err
	}
	u.links.add(r.Repository, d, size)
	return size, nil
}

// Prepare gets the token that a request for a blob of repo will need, so that the request itself starts sooner. It blocks until the
// token arrives or ctx ends. It ignores errors: the request itself reports them.
func (u *Upstreams) Prepare(ctx context.Context, repo oci.Repository) {
	if c, err := u.client(repo); err == nil {
		c.As(u.identities(c, localReader(repo))[0].Identity).Prepare(ctx, repo.Path)
	}
}

// Connections returns how many ranges of one blob may be read from repo's upstream at once. It returns 0 when the
// upstream does not support ranges, and -1 when the upstream is not configured.
func (u *Upstreams) Connections(repo oci.Repository) int {
	c, err := u.client(repo)
	switch {
	case err != nil:
		return -1
	case !c.Ranges():
		return 0
	}
	return u.cfg.Upstreams[repo.Upstream].Connections
}

// isRefused reports whether err says that the upstream wants another credential.
func isRefused(err error) bool {
	return errors.Is(err, oci.ErrUnauthorized) || errors.Is(err, oci.ErrDenied)
}

// isMissing reports whether err is the upstream's "not found", for content or for a whole repository.
func isMissing(err error) bool {
	return errors.Is(err, oci.ErrNotFound) || errors.Is(err, oci.ErrNameUnknown)
}

// isRateLimited reports whether err says that the upstream's limit of requests is reached.
func isRateLimited(err error) bool {
	_, limited := errors.AsType[*oci.TooManyRequestsError](err)
	return limited
}

// isUnreachable reports whether err says that the upstream gave no answer, so that the last known one may be used. Any
// other error is an answer.
func isUnreachable(err error) bool {
	return isRateLimited(err) || errors.Is(err, oci.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded)
}

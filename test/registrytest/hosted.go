package registrytest

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/pushapi"
	"github.com/pullonce/pullonce/internal/hosted/relay"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/registryapi"
)

const HostedPrefix = "farm.internal"

// Hosted implements hosted repositories with blobs in a real store and metadata in maps. The embedded Memory serves
// upstream repositories.
type Hosted struct {
	*Memory
	Store *blobstore.Store

	NoQuorum atomic.Bool

	mu    sync.Mutex
	Repos map[oci.Repository]*HostedRepo
}

type HostedRepo struct {
	tags      map[string]oci.Digest
	manifests map[oci.Digest]hosted.PushedManifest
	blobs     map[oci.Digest]bool
}

func NewHosted(t testing.TB, change func(*blobstore.Config)) *Hosted {
	t.Helper()
	cfg := blobstore.Default(t.TempDir())
	if change != nil {
		change(&cfg)
	}

	store, err := blobstore.Open(cfg, DiscardLogger())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = store.Close() })
	return &Hosted{Memory: NewMemory(), Store: store, Repos: map[oci.Repository]*HostedRepo{}}
}

// A HostedSetup configures a handler with hosted repositories.
type HostedSetup struct {
	registryapi.Config
	Access   pushapi.Access
	Relay    pushapi.Relay
	ServerID string // "" on an agent
}

// HostedConfig returns a HostedSetup for a server that allows every request.
func HostedConfig() HostedSetup {
	cfg := Config()
	cfg.Names.HostedPrefix = HostedPrefix
	return HostedSetup{Config: cfg, Access: openAccess{}, Relay: noOtherServers{}, ServerID: "s1"}
}

type noOtherServers struct{}

func (noOtherServers) Pass(*http.Request, string) (*relay.Response, error) {
	return nil, relay.ErrServerGone
}

type openAccess struct{}

func (openAccess) Allow(context.Context, auth.Request) error { return nil }
func (openAccess) Login(context.Context, auth.Caller) error  { return nil }
func (openAccess) Authorize(context.Context, auth.Request) (audit.Actor, error) {
	return audit.Actor{Anonymous: true}, nil
}

func (openAccess) Everywhere(context.Context, auth.Caller, auth.Action) bool { return true }

// ServeHosted serves f on a loopback address until the test ends.
func ServeHosted(t testing.TB, cfg HostedSetup, f *Hosted) *httptest.Server {
	t.Helper()
	server := httptest.NewUnstartedServer(nil)
	cfg.Listen = []string{server.Listener.Addr().String()}
	server.Config = registryapi.NewServer(cfg.Config, NewHostedHandler(t, cfg, f), DiscardLogger())
	server.Start()
	t.Cleanup(server.Close)
	return server
}

// NewHostedHandler returns a handler that serves pulls and pushes using f as its backend.
func NewHostedHandler(t testing.TB, cfg HostedSetup, f *Hosted) *registryapi.Handler {
	t.Helper()
	cfg.Hosting = pushapi.New(cfg.Config, HostedLists{f}, cfg.Access, cfg.Relay, cfg.ServerID)
	return NewHandler(t, cfg.Config, f, nil)
}

func (f *Hosted) Prefix() string { return HostedPrefix }

// withRepo locks f and passes the repository to the callback. If create is true, a missing repository is created first.
func (f *Hosted) withRepo(repo oci.Repository, create bool, do func(*HostedRepo) error) error {
	if f.NoQuorum.Load() {
		return catalog.ErrNoQuorum
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	h := f.Repos[repo]
	if h == nil && !create {
		return oci.ErrNameUnknown
	}
	if h == nil {
		h = &HostedRepo{map[string]oci.Digest{}, map[oci.Digest]hosted.PushedManifest{}, map[oci.Digest]bool{}}
		f.Repos[repo] = h
	}

	return do(h)
}

func (f *Hosted) linked(repo oci.Repository, d oci.Digest) error {
	return f.withRepo(repo, false, func(h *HostedRepo) error {
		if !h.blobs[d] {
			return fmt.Errorf("blob %s: %w", d, oci.ErrNotFound)
		}
		return nil
	})
}

func (f *Hosted) link(repo oci.Repository, d oci.Digest) error {
	return f.withRepo(repo, true, func(h *HostedRepo) error {
		h.blobs[d] = true
		return nil
	})
}

type farmUpload struct {
	*blobstore.Upload
	farm *Hosted
}

func (u farmUpload) Commit(ctx context.Context, d oci.Digest) error {
	repo := u.Repository()
	if err := u.Upload.Commit(ctx, d, blobstore.Origin{Repository: repo, Hosted: true}); err != nil {
		return err
	}
	return u.farm.link(repo, d)
}

func (f *Hosted) StartUpload(_ context.Context, repo oci.Repository, algorithm string) (hosted.Upload, error) {
	u, err := f.Store.StartUpload(repo, algorithm)
	if err != nil {
		return nil, err
	}
	return farmUpload{u, f}, nil
}

func (f *Hosted) OpenUpload(_ context.Context, repo oci.Repository, id string) (hosted.Upload, error) {
	u, err := f.Store.ResumeUpload(id)
	if err != nil {
		return nil, err
	}
	if u.Repository() != repo {
		_ = u.Close()
		return nil, oci.ErrNotFound
	}
	return farmUpload{u, f}, nil
}

func (f *Hosted) Mount(_ context.Context, repo, from oci.Repository, d oci.Digest) (bool, error) {
	if from != (oci.Repository{}) {
		if err := f.linked(from, d); err != nil {
			return false, err
		}
		return true, f.link(repo, d)
	}

	f.mu.Lock()
	known := slices.ContainsFunc(slices.Collect(maps.Values(f.Repos)), func(h *HostedRepo) bool { return h.blobs[d] })
	f.mu.Unlock()
	if !known {
		return false, nil
	}
	return true, f.link(repo, d)
}

// CheckNesting accepts indexes of any depth.
func (*Hosted) CheckNesting(context.Context, oci.Repository, hosted.PushedManifest) error { return nil }

func (f *Hosted) PutManifest(ctx context.Context, repo oci.Repository, m hosted.PushedManifest) error {
	return f.withRepo(repo, true, func(h *HostedRepo) error {
		var missing []oci.Digest
		for _, d := range m.Manifest.Blobs() {
			if len(d.URLs) == 0 && !h.blobs[d.Digest] {
				missing = append(missing, d.Digest)
			}
		}
		for _, d := range m.Manifest.Manifests {
			if _, ok := h.manifests[d.Digest]; !ok {
				missing = append(missing, d.Digest)
			}
		}
		if len(missing) > 0 {
			return &catalog.MissingError{Repository: repo.Path, Blobs: missing}
		}

		err := f.Store.Put(ctx, m.Digest, m.Raw,
			blobstore.Origin{Repository: repo, MediaType: m.MediaType, Hosted: true})
		if err != nil {
			return err
		}

		h.manifests[m.Digest] = m
		for _, tag := range m.Tags {
			h.tags[tag] = m.Digest
		}
		return nil
	})
}

func (f *Hosted) DeleteTag(_ context.Context, repo oci.Repository, tag string) error {
	return f.withRepo(repo, false, func(h *HostedRepo) error {
		if _, ok := h.tags[tag]; !ok {
			return oci.ErrNotFound
		}
		delete(h.tags, tag)
		return nil
	})
}

func (f *Hosted) DeleteManifest(_ context.Context, repo oci.Repository, d oci.Digest) error {
	return f.withRepo(repo, false, func(h *HostedRepo) error {
		if _, ok := h.manifests[d]; !ok {
			return oci.ErrNotFound
		}
		delete(h.manifests, d)
		maps.DeleteFunc(h.tags, func(_ string, to oci.Digest) bool { return to == d })
		return nil
	})
}

func (f *Hosted) DeleteBlob(_ context.Context, repo oci.Repository, d oci.Digest) error {
	return f.withRepo(repo, false, func(h *HostedRepo) error {
		if !h.blobs[d] {
			return oci.ErrNotFound
		}
		delete(h.blobs, d)
		return nil
	})
}

// pageAfter sorts the slice and returns up to n entries that follow the given entry. It also reports whether more
// remain.
func pageAfter(all []string, n int, last string) ([]string, bool) {
	slices.Sort(all)
	at, found := slices.BinarySearch(all, last)
	if found {
		at++
	}
	rest := all[at:]
	return rest[:min(n, len(rest))], len(rest) > n
}

func (f *Hosted) Repositories(_ context.Context, n int, last string) ([]string, bool, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	var all []string
	for repo := range f.Repos {
		all = append(all, repo.Path)
	}
	page, more := pageAfter(all, n, last)
	return page, more, nil
}

// HostedLists overrides Tags and Referrers to query hosted repositories instead of upstream repositories.
type HostedLists struct{ *Hosted }

func (f HostedLists) Tags(
	_ context.Context, repo oci.Repository, n int, last string,
) (page []string, more bool, err error) {
	err = f.withRepo(repo, false, func(h *HostedRepo) error {
		page, more = pageAfter(slices.Collect(maps.Keys(h.tags)), n, last)
		return nil
	})
	return page, more, err
}

func (f HostedLists) Referrers(
	ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string,
) (found []hosted.Referrer, err error) {
	if err := f.begin(ctx); err != nil {
		return nil, err
	}

	err = f.withRepo(repo, false, func(h *HostedRepo) error {
		for _, m := range h.manifests {
			r := m.Referrer()
			if m.Manifest.Subject != nil &&
				m.Manifest.Subject.Digest == d && (artifactType == "" || artifactType == r.ArtifactType) {
				found = append(found, r)
			}
		}
		return nil
	})
	return found, err
}

func (f *Hosted) Manifest(
	ctx context.Context, repo oci.Repository, ref oci.Reference, accept []string, headOnly bool,
) (manifest mirror.Manifest, err error) {
	if repo.Upstream != HostedPrefix {
		return f.Memory.Manifest(ctx, repo, ref, accept, headOnly)
	}

	err = f.withRepo(repo, false, func(h *HostedRepo) error {
		d := ref.Digest
		if ref.Tag != "" {
			d = h.tags[ref.Tag]
		}
		m, ok := h.manifests[d]
		if !ok {
			return oci.ErrNotFound
		}
		manifest = mirror.Manifest{MediaType: m.MediaType, Digest: m.Digest, Size: int64(len(m.Raw)), Raw: m.Raw}
		return nil
	})
	return manifest, err
}

type storeBlob struct {
	*blobstore.Reader
	blob *blobstore.Blob
}

func (b storeBlob) Ready(ctx context.Context, parts []mirror.Span) error {
	return b.Reader.Ready(ctx, parts[0].Off)
}

func (b storeBlob) Close() error { return errors.Join(b.Reader.Close(), b.blob.Close()) }

func (f *Hosted) Blob(ctx context.Context, repo oci.Repository, d oci.Digest, ranged bool) (mirror.Blob, error) {
	if repo.Upstream != HostedPrefix {
		return f.Memory.Blob(ctx, repo, d, ranged)
	}
	if err := f.linked(repo, d); err != nil {
		return nil, err
	}

	b, err := f.Store.Open(d)
	if err != nil {
		return nil, err
	}
	r, err := b.NewReader()
	return storeBlob{r, b}, err
}

func (f *Hosted) StatBlob(ctx context.Context, repo oci.Repository, d oci.Digest) (int64, error) {
	if repo.Upstream != HostedPrefix {
		return f.Memory.StatBlob(ctx, repo, d)
	}
	if err := f.linked(repo, d); err != nil {
		return 0, err
	}
	info, err := f.Store.Stat(d)
	return info.Size, err
}

// LastKnownReferrersIndex implements pushapi.Registry.
func (f HostedLists) LastKnownReferrersIndex(
	ctx context.Context, repo oci.Repository, d oci.Digest, artifactType string,
) ([]byte, error) {
	found, _ := f.Referrers(ctx, repo, d, artifactType)
	return hosted.IndexOf(found)
}

// CheckBlob implements pushapi.Registry.
func (*Hosted) CheckBlob(context.Context, oci.Repository, oci.Digest) error { return nil }

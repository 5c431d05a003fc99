package hosted_test

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
)

const self = "n1"

// undoPeriod exceeds the grace period of the replicas, but is short enough to simulate.
const undoPeriod = 80 * time.Minute

var app = oci.Repository{Upstream: "farm.internal", Path: "team/app"}

// A farm is a single test node with a real catalog and blob store. It can simulate a second server that is down.
type farm struct {
	otherDown atomic.Bool // the catalog lists another server, which is down
	store     *blobstore.Store
	registry  *hosted.Registry // if nil, pushes and pulls are not recorded
	*catalog.Catalog
	dropReply  func(write func()) // if set, intercepts the next Apply call, which then returns ErrUncertain
	writeDelay time.Duration      // latency added to each Apply call
	onCall     func(name string)  // if set, Servers and Unused call it first
	failAfter  int                // if positive, the next Transact call fails after this many actions
	onTransact func()             // if set, the next Transact call runs it first
}

func (f *farm) Apply(ctx context.Context, credential auth.Credential, action catalog.Action) (catalog.Result, error) {
	time.Sleep(f.writeDelay)
	drop := f.dropReply
	if drop == nil {
		return f.Catalog.Apply(ctx, credential, action)
	}
	f.dropReply = nil
	drop(func() { _, _ = f.Catalog.Apply(ctx, credential, action) })
	return catalog.Result{}, catalog.ErrUncertain
}

func (f *farm) Transact(
	ctx context.Context, decide func(catalog.View) ([]catalog.Action, error),
) ([]catalog.Result, error) {
	if hook := f.onTransact; hook != nil {
		f.onTransact = nil
		hook()
	}
	var interruption error
	results, err := f.Catalog.Transact(ctx, func(v catalog.View) ([]catalog.Action, error) {
		actions, err := decide(v)
		if f.failAfter > 0 && f.failAfter < len(actions) {
			actions = actions[:f.failAfter]
			interruption = catalog.ErrUncertain
		}
		f.failAfter = 0
		return actions, err
	})
	return results, cmp.Or(err, interruption)
}

func (f *farm) Unused(
	ctx context.Context, before time.Time, after catalog.RepoLinkCursor, n int,
) ([]catalog.UnusedRepoLink, *catalog.RepoLinkCursor, error) {
	if f.onCall != nil {
		f.onCall("Unused")
	}
	return f.Catalog.Unused(ctx, before, after, n)
}

func (f *farm) Servers() []string {
	if f.onCall != nil {
		f.onCall("Servers")
	}
	if f.otherDown.Load() {
		return []string{self, "n2"}
	}
	return []string{self}
}

// A replicaCatalog adapts a farm to replicas.Catalog.
type replicaCatalog struct{ *farm }

func (c replicaCatalog) Local() replicas.Content { return c.Catalog.Local() }

func (f *farm) Members() []member.Member { return []member.Member{{ID: self, State: member.Active}} }

func (f *farm) Member(id string) (member.Member, bool) {
	return member.Member{ID: self, State: member.Active}, id == self
}

func (f *farm) CheckOwner() error { return nil }

func (f *farm) HaveRepoLinks(ctx context.Context, digests []oci.Digest) ([]bool, error) {
	return f.RetainsAll(ctx, digests, false)
}

// noLinks is a repository link cache that stores nothing.
type noLinks struct{}

func (noLinks) Add(oci.Repository, oci.Digest, int64) {}
func (noLinks) Remove(oci.Repository, oci.Digest)     {}
func (noLinks) Find(context.Context, oci.Repository, oci.Digest) (int64, bool) {
	return 0, false
}

// newRegistry returns the Registry for a single-node farm that is shut down when the test completes.
func newRegistry(t *testing.T, retention ...hosted.Rule) (*hosted.Registry, *farm) {
	t.Helper()
	log := slog.New(slog.DiscardHandler)
	store, err := blobstore.Open(blobstore.Default(t.TempDir()), log)
	if err != nil {
		t.Fatal(err)
	}

	f := &farm{store: store}
	unreachable := errors.New("there is no other node")
	conn := func(string) (grpc.ClientConnInterface, error) { return nil, unreachable }
	cfg := catalog.Default()
	cfg.Dir = t.TempDir()
	cfg.Node = self
	cfg.NoSync = true
	cfg.Server = true
	f.Catalog, err = catalog.Open(cfg, catalog.Deps{
		Farm:    f,
		Streams: bufconn.Listen(1),
		Conn:    conn,
		Dial:    func(context.Context, string) (net.Conn, error) { return nil, unreachable },
	}, log)
	if err != nil {
		t.Fatal(err)
	}

	replicator, err := replicas.New(replicas.Default(self), replicas.Deps{
		Store:     store,
		Catalog:   replicaCatalog{f},
		Member:    f.Member,
		Conn:      conn,
		Changed:   func(oci.Digest) {},
		Reachable: func(context.Context, member.Member) bool { return true },
	}, log)
	if err != nil {
		t.Fatal(err)
	}

	settings := hosted.Config{Node: self, Server: true, Prefix: app.Upstream, Retention: retention}
	settings.UndoPeriod = undoPeriod
	r := hosted.New(settings, hosted.Deps{
		Store:     store,
		Catalog:   f,
		Replicas:  replicator,
		RepoLinks: noLinks{},
		Members:   f.Members,
		Ready: func(context.Context) error {
			return nil
		},
	}, log)
	if len(retention) > 0 {
		f.registry = r
	}

	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	done := make(chan error)
	go func() { done <- f.Run(ctx, f) }()
	t.Cleanup(func() {
		cancel()
		<-done
		if err := errors.Join(f.Close(), store.Close()); err != nil {
			t.Error(err)
		}
	})

	if _, err := f.Index(t.Context()); err != nil {
		t.Fatalf("Index() on a new catalog = %v; want nil", err)
	}
	return r, f
}

// startUpload starts an upload and sends data.
func startUpload(t *testing.T, r *hosted.Registry, data []byte) hosted.Upload {
	t.Helper()
	u, err := r.StartUpload(t.Context(), app, oci.SHA256)
	if err != nil {
		t.Fatalf("StartUpload = %v; want nil", err)
	}
	if _, err := u.Append(t.Context(), bytes.NewReader(data)); err != nil {
		t.Fatalf("Append = %v; want nil", err)
	}
	return u
}

// pushBlob pushes data and returns its descriptor.
func pushBlob(t *testing.T, r *hosted.Registry, data string) oci.Descriptor {
	t.Helper()
	d := oci.FromBytes(oci.SHA256, []byte(data))
	if err := startUpload(t, r, []byte(data)).Commit(t.Context(), d); err != nil {
		t.Fatalf("Commit = %v; want nil", err)
	}
	return oci.Descriptor{MediaType: "application/octet-stream", Digest: d, Size: int64(len(data))}
}

// manifestOf returns an image manifest without layers.
func manifestOf(t *testing.T, config oci.Descriptor, tags ...string) hosted.PushedManifest {
	t.Helper()
	raw := fmt.Appendf(nil,
		`{"schemaVersion":2,"mediaType":%q,"config":{"mediaType":%q,"digest":%q,"size":%d},"layers":[]}`,
		oci.MediaTypeOCIManifest, config.MediaType, config.Digest, config.Size)
	m, err := oci.ParseManifest(oci.MediaTypeOCIManifest, raw)
	if err != nil {
		t.Fatal(err)
	}

	return hosted.PushedManifest{
		Digest:    oci.FromBytes(oci.SHA256, raw),
		MediaType: m.MediaType,
		Raw:       raw,
		Manifest:  m,
		Tags:      tags,
	}
}

func TestPushResolveAndDeleteImage(t *testing.T) {
	r, _ := newRegistry(t)
	ctx := t.Context()
	config := pushBlob(t, r, "config")
	m := manifestOf(t, config, "a", "b", "c")
	if err := r.PutManifest(ctx, app, m); err != nil {
		t.Fatalf("PutManifest = %v; want nil", err)
	}

	if d, _, err := r.ResolveTag(ctx, app, "b"); err != nil || d != m.Digest {
		t.Errorf("ResolveTag = %s, %v; want %s", d, err, m.Digest)
	}
	if mediaType, err := r.ResolveManifest(ctx, app, m.Digest); err != nil || mediaType != m.MediaType {
		t.Errorf("ResolveManifest() = %q, %v; want %q", mediaType, err, m.MediaType)
	}
	if size, err := r.ResolveBlob(ctx, app, config.Digest); err != nil || size != config.Size {
		t.Errorf("ResolveBlob = %d, %v; want %d", size, err, config.Size)
	}

	if tags, more, err := r.Tags(ctx, app, 2, ""); err != nil || !more || !slices.Equal(tags, []string{"a", "b"}) {
		t.Errorf("Tags(first page) = %v, %v, %v; want [a b], true, nil", tags, more, err)
	}
	if tags, more, err := r.Tags(ctx, app, 2, "b"); err != nil || more || !slices.Equal(tags, []string{"c"}) {
		t.Errorf("Tags(second page) = %v, %v, %v; want [c], false, nil", tags, more, err)
	}

	if err := r.DeleteManifest(ctx, app, m.Digest); err != nil {
		t.Fatalf("DeleteManifest = %v; want nil", err)
	}
	if _, _, err := r.ResolveTag(ctx, app, "b"); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveTag after the deletion = %v; want ErrNotFound", err)
	}
	if _, err := r.ResolveManifest(ctx, app, m.Digest); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveManifest after the deletion = %v; want ErrNotFound", err)
	}
}

func TestPushRetriesAfterLostCatalogReply(t *testing.T) {
	for _, applied := range []bool{false, true} {
		r, f := newRegistry(t)
		drop := func(write func()) {
			if applied {
				write()
			}
		}

		f.dropReply = drop
		m := manifestOf(t, pushBlob(t, r, "config"), "1")
		f.dropReply = drop
		if err := r.PutManifest(t.Context(), app, m); err != nil {
			t.Fatalf("PutManifest after a lost reply (write applied: %v) = %v; want nil", applied, err)
		}
		if f.dropReply != nil {
			t.Fatal("PutManifest did not write to the catalog; want one write whose reply is dropped")
		}
		if d, _, err := r.ResolveTag(t.Context(), app, "1"); d != m.Digest {
			t.Errorf("ResolveTag = %s, %v; want %s", d, err, m.Digest)
		}
	}
}

// A retried push must not overwrite a later push to the same tag. Otherwise a reader could see the tag revert to the
// first digest (P7).
func TestPushRetryDoesNotOverwriteLaterPush(t *testing.T) {
	r, f := newRegistry(t)
	first, second := manifestOf(t, pushBlob(t, r, "first"), "1"), manifestOf(t, pushBlob(t, r, "second"), "1")
	f.dropReply = func(write func()) {
		write()
		if err := r.PutManifest(t.Context(), app, second); err != nil {
			t.Error(err)
		}
	}

	if err := r.PutManifest(t.Context(), app, first); !errors.Is(err, catalog.ErrUncertain) {
		t.Errorf("PutManifest = %v; want %v", err, catalog.ErrUncertain)
	}
	if d, _, err := r.ResolveTag(t.Context(), app, "1"); d != second.Digest {
		t.Errorf("ResolveTag() = %s, %v; want %s from the later push", d, err, second.Digest)
	}
}

func TestReferrersOmitsOversizedAnnotations(t *testing.T) {
	r, _ := newRegistry(t)
	config := pushBlob(t, r, "config")
	m := manifestOf(t, config)
	m.Manifest.Subject = &config
	m.Annotations = map[string]string{
		"a":       strings.Repeat("x", 900_000),
		"created": "today",
	}
	if err := r.PutManifest(t.Context(), app, m); err != nil {
		t.Fatal(err)
	}

	found, err := r.Referrers(t.Context(), app, config.Digest, "")
	if err != nil || len(found) != 1 || !maps.Equal(found[0].Annotations, map[string]string{"created": "today"}) {
		t.Errorf("Referrers() = %.100v, %v; want 1 referrer with only the short annotation", found, err)
	}
}

func TestPutManifestRejectsMissingBlob(t *testing.T) {
	r, _ := newRegistry(t)
	m := manifestOf(t, oci.Descriptor{Digest: oci.FromBytes(oci.SHA256, []byte("missing")), Size: 7}, "1")
	err := r.PutManifest(t.Context(), app, m)
	if missing, ok := errors.AsType[*catalog.MissingError](err); !ok || len(missing.Blobs) != 1 {
		t.Errorf("PutManifest = %v; want a MissingError with one blob", err)
	}
	if _, _, err := r.ResolveTag(t.Context(), app, "1"); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveTag = %v; want ErrNotFound", err)
	}
}

// If a commit fails because too few servers are available, the client can reopen the upload and commit it again, even
// if it resends the data.
func TestUploadCommitCanBeRetried(t *testing.T) {
	r, f := newRegistry(t)
	data := []byte("layer")
	d := oci.FromBytes(oci.SHA256, data)

	f.otherDown.Store(true)
	u := startUpload(t, r, data)
	id := u.ID()
	if err := u.Commit(t.Context(), d); !errors.Is(err, replicas.ErrTooFew) {
		t.Fatalf("Commit with one of two servers down = %v; want ErrTooFew", err)
	}
	if _, err := r.ResolveBlob(t.Context(), app, d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveBlob after a failed push = %v; want ErrNotFound", err)
	}

	f.otherDown.Store(false)
	u, err := r.OpenUpload(t.Context(), app, id)
	if err != nil || u.Offset() != int64(len(data)) {
		t.Fatalf("OpenUpload() = %v; want nil and an offset at the end of the uploaded data", err)
	}
	if _, err := u.Append(t.Context(), bytes.NewReader(data)); err != nil || u.Offset() != int64(len(data)) {
		t.Errorf("Append(same data) = %v, Offset() = %d; want nil, %d", err, u.Offset(), len(data))
	}
	if _, err := u.Append(t.Context(), bytes.NewReader(append(data, 0))); !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("Append beyond the blob size = %v; want ErrTooLarge", err)
	}

	if err := u.Commit(t.Context(), d); err != nil {
		t.Fatalf("second Commit = %v; want nil", err)
	}
	if size, err := r.ResolveBlob(t.Context(), app, d); err != nil || size != int64(len(data)) {
		t.Errorf("ResolveBlob = %d, %v; want %d", size, err, len(data))
	}
	if _, err := r.OpenUpload(t.Context(), app, id); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("OpenUpload after a successful push = %v; want ErrNotFound", err)
	}
}

func TestCollectRemovesOnlyUnreferencedBlobs(t *testing.T) {
	r, _ := newRegistry(t)
	used, unused := pushBlob(t, r, "used"), pushBlob(t, r, "unused")
	if err := r.PutManifest(t.Context(), app, manifestOf(t, used, "1")); err != nil {
		t.Fatal(err)
	}

	for _, dryRun := range []bool{true, false} {
		c, err := r.Collect(t.Context(), dryRun)
		if err != nil || len(c.RepoLinks) != 1 || c.RepoLinks[0].Digest != unused.Digest {
			t.Errorf("Collect(dryRun=%v) = %+v, %v; want only the link to %s removed", dryRun, c, err, unused.Digest)
		}
	}

	if _, err := r.ResolveBlob(t.Context(), app, used.Digest); err != nil {
		t.Errorf("ResolveBlob(referenced blob) = %v; want nil", err)
	}
	if _, err := r.ResolveBlob(t.Context(), app, unused.Digest); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveBlob(unreferenced blob) = %v; want ErrNotFound", err)
	}
}

package hosted_test

import (
	"bytes"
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

var app = oci.Repository{Upstream: "farm.internal", Path: "team/app"}

// A farm is this node with a real catalog and a real blob store, and sometimes another node that is down.
type farm struct {
	otherDown atomic.Bool // the catalog lists another server, which is down
	store     *blobstore.Store
	registry  *hosted.Registry // nil: pushes and pulls are not recorded
	*catalog.Catalog
	loseAnswer func(write func()) // if set, it decides about the next write, whose answer is lost
	writeTime  time.Duration      // of each write
	onCall     func(name string)  // if set, Servers and Unused call it first
}

func (f *farm) Apply(ctx context.Context, login auth.Credential, action catalog.Action) (catalog.Result, error) {
	time.Sleep(f.writeTime)
	lose := f.loseAnswer
	if lose == nil {
		return f.Catalog.Apply(ctx, login, action)
	}
	f.loseAnswer = nil
	lose(func() { _, _ = f.Catalog.Apply(ctx, login, action) })
	return catalog.Result{}, catalog.ErrUncertain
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

func (f *farm) Local() replicas.Content { return f.Catalog.Local() }

func (f *farm) Members() []member.Member { return []member.Member{{ID: self, State: member.Active}} }

func (f *farm) Member(id string) (member.Member, bool) {
	return member.Member{ID: self, State: member.Active}, id == self
}

func (f *farm) CheckOwner() error { return nil }

func (f *farm) HaveRepoLinks(ctx context.Context, digests []oci.Digest) ([]bool, error) {
	return f.HoldsAll(ctx, digests, false)
}

// noLinks remembers nothing.
type noLinks struct{}

func (noLinks) Add(oci.Repository, oci.Digest, int64) {}
func (noLinks) Remove(oci.Repository, oci.Digest)     {}
func (noLinks) Find(context.Context, oci.Repository, oci.Digest) (int64, bool) {
	return 0, false
}

// newRegistry returns the Registry of a farm of one, which ends with the test.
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
	f.Catalog, err = catalog.Open(cfg, catalog.Parts{
		Farm:    f,
		Streams: bufconn.Listen(1),
		Conn:    conn,
		Dial:    func(context.Context, string) (net.Conn, error) { return nil, unreachable },
	}, log)
	if err != nil {
		t.Fatal(err)
	}
	replicator, err := replicas.New(replicas.Default(self), replicas.Parts{
		Store:     store,
		Catalog:   f,
		Member:    f.Member,
		Conn:      conn,
		Changed:   func(oci.Digest) {},
		Reachable: func(context.Context, member.Member) bool { return true },
	}, log)
	if err != nil {
		t.Fatal(err)
	}
	r := hosted.New(hosted.Config{Node: self, Server: true, Prefix: app.Upstream, Retention: retention}, hosted.Parts{
		Store:     store,
		Catalog:   f,
		Replicas:  replicator,
		RepoLinks: noLinks{},
		Ready: func(context.Context) error {
			return nil
		},
	}, log)
	if len(retention) > 0 {
		f.registry = r
	}
	ctx, cancel := context.WithCancel(context.WithoutCancel(t.Context()))
	ended := make(chan error)
	go func() { ended <- f.Run(ctx, f) }()
	t.Cleanup(func() {
		cancel()
		<-ended
		if err := errors.Join(f.Close(), store.Close()); err != nil {
			t.Error(err)
		}
	})
	if _, err := f.Index(t.Context()); err != nil {
		t.Fatalf("Index of a new catalog = %v; want nil", err)
	}
	return r, f
}

// receive starts an upload and sends data.
func receive(t *testing.T, r *hosted.Registry, data []byte) hosted.Upload {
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
	if err := receive(t, r, []byte(data)).Commit(t.Context(), d); err != nil {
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

func TestAPushedImageIsFoundUntilItIsDeleted(t *testing.T) {
	r, _ := newRegistry(t)
	ctx, config := t.Context(), pushBlob(t, r, "config")
	m := manifestOf(t, config, "a", "b", "c")
	if err := r.PutManifest(ctx, app, m); err != nil {
		t.Fatalf("PutManifest = %v; want nil", err)
	}
	if d, _, err := r.ResolveTag(ctx, app, "b"); err != nil || d != m.Digest {
		t.Errorf("ResolveTag = %s, %v; want %s", d, err, m.Digest)
	}
	if mediaType, err := r.ResolveManifest(ctx, app, m.Digest); err != nil || mediaType != m.MediaType {
		t.Errorf("ResolveManifest of a digest = %q, %v; want %q", mediaType, err, m.MediaType)
	}
	if size, err := r.ResolveBlob(ctx, app, config.Digest); err != nil || size != config.Size {
		t.Errorf("ResolveBlob = %d, %v; want %d", size, err, config.Size)
	}
	if tags, more, err := r.Tags(ctx, app, 2, ""); err != nil || !more || !slices.Equal(tags, []string{"a", "b"}) {
		t.Errorf("Tags(2) = %v, %v, %v; want a, b and more", tags, more, err)
	}
	if tags, more, err := r.Tags(ctx, app, 2, "b"); err != nil || more || !slices.Equal(tags, []string{"c"}) {
		t.Errorf("Tags(2) after b = %v, %v, %v; want c and no more", tags, more, err)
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

func TestStepsOfAPushAreRepeatedWhenTheLeaderIsLost(t *testing.T) {
	for _, done := range []bool{false, true} {
		r, f := newRegistry(t)
		lose := func(write func()) {
			if done {
				write()
			}
		}
		f.loseAnswer = lose
		m := manifestOf(t, pushBlob(t, r, "config"), "1")
		f.loseAnswer = lose
		if err := r.PutManifest(t.Context(), app, m); err != nil {
			t.Fatalf("PutManifest whose first write was done (%v) but not answered = %v; want nil", done, err)
		}
		if d, _, err := r.ResolveTag(t.Context(), app, "1"); d != m.Digest {
			t.Errorf("ResolveTag = %s, %v; want %s", d, err, m.Digest)
		}
	}
}

// P7: a reader could otherwise see the first digest, the second, and the first again.
func TestARepeatedPushDoesNotUndoALaterOne(t *testing.T) {
	r, f := newRegistry(t)
	first, second := manifestOf(t, pushBlob(t, r, "first"), "1"), manifestOf(t, pushBlob(t, r, "second"), "1")
	f.loseAnswer = func(write func()) {
		write()
		if err := r.PutManifest(t.Context(), app, second); err != nil {
			t.Error(err)
		}
	}
	if err := r.PutManifest(t.Context(), app, first); !errors.Is(err, catalog.ErrUncertain) {
		t.Errorf("PutManifest = %v; want %v", err, catalog.ErrUncertain)
	}
	if d, _, err := r.ResolveTag(t.Context(), app, "1"); d != second.Digest {
		t.Errorf("ResolveTag = %s, %v; want %s of the later push", d, err, second.Digest)
	}
}

func TestTheCatalogKeepsOnlyTheShortAnnotationsOfAReferrer(t *testing.T) {
	r, _ := newRegistry(t)
	config := pushBlob(t, r, "config")
	m := manifestOf(t, config)
	m.Manifest.Subject, m.Annotations = &config, map[string]string{
		"a":       strings.Repeat("x", 900_000),
		"created": "today",
	}
	if err := r.PutManifest(t.Context(), app, m); err != nil {
		t.Fatal(err)
	}
	found, err := r.Referrers(t.Context(), app, config.Digest, "")
	if err != nil || len(found) != 1 || !maps.Equal(found[0].Annotations, map[string]string{"created": "today"}) {
		t.Errorf("Referrers = %.100v, %v; want one with only the short annotation", found, err)
	}
}

func TestAManifestNeedsItsBlobs(t *testing.T) {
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

// TestAnUploadCanBeCommittedAgain has too few nodes for a push at first. The client may send the bytes again, but need
// not.
func TestAnUploadCanBeCommittedAgain(t *testing.T) {
	r, f := newRegistry(t)
	data := []byte("layer")
	d := oci.FromBytes(oci.SHA256, data)
	f.otherDown.Store(true)
	u := receive(t, r, data)
	id := u.ID()
	if err := u.Commit(t.Context(), d); !errors.Is(err, replicas.ErrTooFew) {
		t.Fatalf("Commit with one of two nodes = %v; want ErrTooFew", err)
	}
	if _, err := r.ResolveBlob(t.Context(), app, d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveBlob after a failed push = %v; want ErrNotFound", err)
	}
	f.otherDown.Store(false)
	u, err := r.OpenUpload(t.Context(), app, id)
	if err != nil || u.Offset() != int64(len(data)) {
		t.Fatalf("OpenUpload = %v; want the upload with all its bytes", err)
	}
	if _, err := u.Append(t.Context(), bytes.NewReader(data)); err != nil || u.Offset() != int64(len(data)) {
		t.Errorf("Append of the same bytes = %v, then Offset() = %d; want no error and %d", err, u.Offset(), len(data))
	}
	if _, err := u.Append(t.Context(), bytes.NewReader(append(data, 0))); !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("Append of more bytes than the blob has = %v; want ErrTooLarge", err)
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

func TestCollectRemovesOnlyWhatNoManifestNeeds(t *testing.T) {
	r, _ := newRegistry(t)
	used, unused := pushBlob(t, r, "used"), pushBlob(t, r, "unused")
	if err := r.PutManifest(t.Context(), app, manifestOf(t, used, "1")); err != nil {
		t.Fatal(err)
	}
	for _, dryRun := range []bool{true, false} {
		c, err := r.Collect(t.Context(), dryRun)
		if err != nil || len(c.RepoLinks) != 1 || c.RepoLinks[0].Digest != unused.Digest {
			t.Errorf("Collect(%v) = %+v, %v; want one link removed, of %s", dryRun, c, err, unused.Digest)
		}
	}
	if _, err := r.ResolveBlob(t.Context(), app, used.Digest); err != nil {
		t.Errorf("ResolveBlob of a used blob = %v; want nil", err)
	}
	if _, err := r.ResolveBlob(t.Context(), app, unused.Digest); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveBlob of an unused blob = %v; want ErrNotFound", err)
	}
}

package snapshotter

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/containerd/containerd/v2/core/snapshots"
	"github.com/containerd/containerd/v2/core/snapshots/storage"
	"github.com/containerd/containerd/v2/plugins/snapshots/overlay"
	"go.etcd.io/bbolt"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

// An emptyNode has no unpacked layers. It calls onQuery for each request.
type emptyNode struct {
	Node
	onQuery func(p2pengineapi.LayerQuery)
}

func (n emptyNode) OpenLayer(_ context.Context, q p2pengineapi.LayerQuery) (p2pengineapi.Layer, io.ReadCloser, error) {
	n.onQuery(q)
	return p2pengineapi.Layer{}, nil, oci.ErrNotFound
}

// openWithoutMounts returns a Snapshotter that works without root privileges and does not sync its database to disk.
func openWithoutMounts(f *testing.F) *Snapshotter {
	s := &Snapshotter{dir: f.TempDir(), log: slog.New(slog.DiscardHandler)}
	var err error
	s.metadata, err = storage.NewMetaStore(filepath.Join(s.dir, "metadata.db"), func(o *bbolt.Options) error {
		o.NoSync = true
		return nil
	})
	if err != nil {
		f.Fatal(err)
	}

	if s.Snapshotter, err = overlay.NewSnapshotter(s.dir, overlay.WithMetaStore(s.metadata)); err != nil {
		f.Fatal(err)
	}
	f.Cleanup(func() { _ = s.Close() })
	return s
}

// FuzzLabels calls Prepare with arbitrary snapshot labels, which an image's author can control. The labels must not be
// able to change the snapshot's owner or make it impersonate another image's layer.
func FuzzLabels(f *testing.F) {
	a, b := oci.FromBytes(oci.SHA256, []byte("a")).String(), oci.FromBytes(oci.SHA512, []byte("b")).String()
	f.Add(a, "docker.io/team/web:1", a, a+","+b, "0:1000:65536")
	f.Add("../x", "", b, ",,sha256:../../x,"+a+","+a, "x")
	f.Add(a, "web", "sha256:", "", "")

	s := openWithoutMounts(f)
	f.Fuzz(func(t *testing.T, chain, image, layer, layers, mapping string) {
		if chain == "" {
			return // only layers have a chain ID, and an image's author cannot set labels on other snapshots
		}

		var queried atomic.Bool
		s.node = emptyNode{onQuery: func(q p2pengineapi.LayerQuery) {
			queried.Store(true)
			if q.Image != image || q.Digest.IsZero() || !strings.Contains(layer+","+layers, q.Digest.String()) {
				t.Errorf("OpenLayer query = %+v; want an image and digest from the labels", q)
			}
		}}

		ctx := t.Context()
		s.downloads = newDownloads(s.dir, s.node)
		defer func() {
			for q := range s.downloads.waiting {
				s.downloads.claim(ctx, q).discard()
			}
		}()

		labels := snapshots.WithLabels(map[string]string{
			chainLabel:                        chain,
			imageLabel:                        image,
			layerLabel:                        layer,
			layersLabel:                       layers,
			snapshots.LabelSnapshotUIDMapping: mapping,
			snapshots.LabelSnapshotGIDMapping: mapping,
		})

		const key, name = "default/1/extract", "default/2/layer"
		mounts, err := s.Prepare(ctx, key, "", labels)
		if err != nil {
			t.Fatalf("Prepare() = %v; want nil", err)
		}
		if chain == a && layer == a && !queried.Load() {
			t.Error("Prepare() with valid digests did not query the node; want an OpenLayer call")
		}

		dir, statErr := os.Stat(mounts[0].Source)
		commitErr := s.Commit(ctx, name, key, labels)
		info, err := s.Stat(ctx, name)
		if err := errors.Join(statErr, commitErr, err, s.Remove(ctx, name)); err != nil {
			t.Fatal(err)
		}

		if owner := int(dir.Sys().(*syscall.Stat_t).Uid); owner != os.Geteuid() {
			t.Errorf("layer owner = %d; want %d", owner, os.Geteuid())
		}
		if info.Labels[chainLabel] != "" {
			t.Errorf("committed layer still has the unverified chain ID %q; want the label removed", chain)
		}
	})
}

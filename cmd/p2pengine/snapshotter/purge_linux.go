package snapshotter

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"time"

	contentapi "github.com/containerd/containerd/api/services/content/v1"
	imagesapi "github.com/containerd/containerd/api/services/images/v1"
	leasesapi "github.com/containerd/containerd/api/services/leases/v1"
	namespacesapi "github.com/containerd/containerd/api/services/namespaces/v1"
	snapshotsapi "github.com/containerd/containerd/api/services/snapshots/v1"
	"github.com/containerd/containerd/v2/core/content"
	contentproxy "github.com/containerd/containerd/v2/core/content/proxy"
	"github.com/containerd/containerd/v2/core/leases"
	leasesproxy "github.com/containerd/containerd/v2/core/leases/proxy"
	"github.com/containerd/containerd/v2/core/snapshots"
	snapshotsproxy "github.com/containerd/containerd/v2/core/snapshots/proxy"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/containerd/errdefs"
	"github.com/opencontainers/go-digest"
	"google.golang.org/grpc"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

const (
	dockerNamespace = "moby"
	// snapshotReference is the prefix of a containerd garbage collection label. The full label ends with the
	// snapshotter's name. containerd sets it on an image's config to keep the image's top snapshot from being
	// collected.
	snapshotReference = "containerd.io/gc.ref.snapshot."
)

// Purge makes containerd remove all snapshots that belong to a running Snapshotter. It also removes Docker images that
// were unpacked only by this snapshotter. It blocks until the snapshots are deleted, and fails if a container is using
// one.
//
// Deleting the directory is not enough: containerd would keep its records of the snapshots, and could never pull those
// layers with fast start again.
func Purge(ctx context.Context, cfg Config) error {
	mounts, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		return err
	}
	if strings.Contains(string(mounts), "upperdir="+cfg.Dir+"/") {
		return errors.New("containers are running with fast start: stop them first")
	}

	if err := os.WriteFile(filepath.Join(cfg.Dir, purgedName), nil, 0o600); err != nil {
		return err
	}

	conn, err := cfg.dialContainerd()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	list, err := namespacesapi.NewNamespacesClient(conn).List(ctx, &namespacesapi.ListNamespacesRequest{})
	if err != nil {
		return fmt.Errorf("list containerd namespaces: %w", err)
	}

	for _, namespace := range list.GetNamespaces() {
		if err := purgeNamespace(ctx, conn, namespace.GetName()); err != nil {
			return fmt.Errorf("purge containerd namespace %s: %w", namespace.GetName(), err)
		}
	}
	return nil
}

// purgeNamespace makes containerd delete this snapshotter's snapshots in one namespace, and waits for garbage
// collection to finish.
func purgeNamespace(ctx context.Context, conn *grpc.ClientConn, namespace string) error {
	ctx = namespaces.WithNamespace(ctx, namespace)
	remote := snapshotsproxy.NewSnapshotter(snapshotsapi.NewSnapshotsClient(conn), engineconfig.Snapshotter)
	manager := leasesproxy.NewLeaseManager(leasesapi.NewLeasesClient(conn))

	lease, err := manager.Create(ctx, leases.WithID("pullonce-"+rand.Text()), leases.WithExpiration(time.Hour))
	if err != nil {
		return err
	}

	// Create a temporary snapshot to verify that the Snapshotter is responding. Removing it later also makes containerd
	// clean up any snapshots left by failed pulls.
	if _, err := remote.Prepare(leases.WithLease(ctx, lease.ID), lease.ID, ""); err != nil {
		return err
	}

	store := contentproxy.NewContentStore(contentapi.NewContentClient(conn))
	if namespace == dockerNamespace {
		if err := removeOwnImages(ctx, imagesapi.NewImagesClient(conn), store); err != nil {
			return err
		}
	}

	// Drop all references to the layers and let containerd's garbage collector remove them. Removing a layer directly
	// would fail if the collector had already removed its children.
	err = errors.Join(removeUncommitted(ctx, remote), releaseFromImages(ctx, store), releaseFromLeases(ctx, manager))
	if err != nil {
		return err
	}

	return manager.Delete(ctx, lease, leases.SynchronousDelete) // waits for the garbage collection
}

func removeUncommitted(ctx context.Context, remote snapshots.Snapshotter) error {
	return remote.Walk(ctx, func(ctx context.Context, info snapshots.Info) error {
		if info.Kind == snapshots.KindCommitted {
			return nil
		}
		return ignoreNotFound(remote.Remove(ctx, info.Name))
	})
}

// releaseFromImages removes the image labels that reference this snapshotter's snapshots.
func releaseFromImages(ctx context.Context, store content.Store) error {
	const label = snapshotReference + engineconfig.Snapshotter
	return store.Walk(ctx, func(info content.Info) error {
		_, err := store.Update(ctx, content.Info{Digest: info.Digest}, "labels."+label)
		return ignoreNotFound(err)
	}, fmt.Sprintf("labels.%q", label))
}

// releaseFromLeases removes this snapshotter's snapshots from all leases, so that they can be garbage collected.
func releaseFromLeases(ctx context.Context, manager leases.Manager) error {
	all, err := manager.List(ctx)
	for _, lease := range all {
		resources, listErr := manager.ListResources(ctx, lease)
		err = errors.Join(err, ignoreNotFound(listErr))
		for _, resource := range resources {
			if resource.Type == "snapshots/"+engineconfig.Snapshotter {
				err = errors.Join(err, ignoreNotFound(manager.DeleteResource(ctx, lease, resource)))
			}
		}
	}
	return err
}

// ignoreNotFound returns nil if err is a "not found" error, and err otherwise. Such errors are expected, because the
// garbage collector can remove objects at any time.
func ignoreNotFound(err error) error {
	if errdefs.IsNotFound(err) {
		return nil
	}
	return err
}

// removeOwnImages removes the images that were unpacked only by this snapshotter, which frees their original layers.
// Images that predate fast start are kept.
func removeOwnImages(ctx context.Context, images imagesapi.ImagesClient, store content.Store) error {
	list, err := images.List(ctx, &imagesapi.ListImagesRequest{})
	if err != nil {
		return err
	}

	for _, image := range list.GetImages() {
		users, err := snapshottersOf(ctx, store, image.GetTarget().GetDigest())
		if err != nil {
			return err
		}
		if !maps.Equal(users, map[string]bool{engineconfig.Snapshotter: true}) {
			continue
		}

		if _, err := images.Delete(ctx, &imagesapi.DeleteImageRequest{Name: image.GetName()}); err != nil {
			return err
		}
	}
	return nil
}

// snapshottersOf returns the snapshotters that have unpacked an image. It finds them by walking the image's garbage
// collection labels, which may contain cycles.
func snapshottersOf(ctx context.Context, store content.Store, target string) (map[string]bool, error) {
	users := map[string]bool{}
	seen := map[string]bool{target: true}
	for queue := []string{target}; len(queue) > 0; queue = queue[1:] {
		info, err := store.Info(ctx, digest.Digest(queue[0]))
		if ignoreNotFound(err) != nil { // skipped layers and other platforms' content are not stored
			return nil, err
		}

		for label, value := range info.Labels {
			if name, ok := strings.CutPrefix(label, snapshotReference); ok {
				users[name] = true
			}
			if strings.HasPrefix(label, "containerd.io/gc.ref.content") && !seen[value] {
				queue = append(queue, value)
				seen[value] = true
			}
		}
	}
	return users, nil
}

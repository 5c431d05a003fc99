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
	// dockerNamespace is containerd's namespace for Docker.
	dockerNamespace = "moby"
	// snapshotReference is the prefix of the image config label that protects an image's top layer from garbage
	// collection. The rest of the label is the snapshotter's name.
	snapshotReference = "containerd.io/gc.ref.snapshot."
)

// Purge makes containerd remove all snapshots of a running Snapshotter, and any Docker images that only this
// snapshotter has unpacked. It blocks until the snapshots are unmounted and deleted. It fails if a container is using a
// snapshot.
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

// purgeNamespace makes containerd delete all of this snapshotter's snapshots in one namespace, and waits for its
// garbage collection.
func purgeNamespace(ctx context.Context, conn *grpc.ClientConn, namespace string) error {
	ctx = namespaces.WithNamespace(ctx, namespace)
	remote := snapshotsproxy.NewSnapshotter(snapshotsapi.NewSnapshotsClient(conn), engineconfig.Snapshotter)
	manager := leasesproxy.NewLeaseManager(leasesapi.NewLeasesClient(conn))
	lease, err := manager.Create(ctx, leases.WithID("pullonce-"+rand.Text()), leases.WithExpiration(time.Hour))
	if err != nil {
		return err
	}
	// Create a snapshot to verify that the Snapshotter is responding. When this snapshot is removed later, containerd
	// also collects any untracked snapshots left by failed pulls.
	if _, err := remote.Prepare(leases.WithLease(ctx, lease.ID), lease.ID, ""); err != nil {
		return err
	}
	store := contentproxy.NewContentStore(contentapi.NewContentClient(conn))
	if namespace == dockerNamespace {
		if err := removeOwnImages(ctx, imagesapi.NewImagesClient(conn), store); err != nil {
			return err
		}
	}
	// Removing a layer directly fails if containerd's garbage collector has removed its children. Instead, drop all
	// references to the layers and let the collector remove them.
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

// removeOwnImages removes the images that only this snapshotter has unpacked, which frees their original layers. Other
// images predate fast start and are kept.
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
	users, seen := map[string]bool{}, map[string]bool{target: true}
	for queue := []string{target}; len(queue) > 0; queue = queue[1:] {
		info, err := store.Info(ctx, digest.Digest(queue[0]))
		if ignoreNotFound(err) != nil { // content for other platforms and skipped layers is not stored
			return nil, err
		}
		for label, value := range info.Labels {
			if name, ok := strings.CutPrefix(label, snapshotReference); ok {
				users[name] = true
			}
			if strings.HasPrefix(label, "containerd.io/gc.ref.content") && !seen[value] {
				queue, seen[value] = append(queue, value), true
			}
		}
	}
	return users, nil
}

package snapshotter

import (
	"context"
	"crypto/rand"
	"time"

	contentapi "github.com/containerd/containerd/api/services/content/v1"
	leasesapi "github.com/containerd/containerd/api/services/leases/v1"
	"github.com/containerd/containerd/v2/core/content"
	contentproxy "github.com/containerd/containerd/v2/core/content/proxy"
	"github.com/containerd/containerd/v2/core/leases"
	leasesproxy "github.com/containerd/containerd/v2/core/leases/proxy"
	"github.com/containerd/containerd/v2/pkg/labels"
	"github.com/containerd/containerd/v2/pkg/namespaces"
	"github.com/opencontainers/go-digest"
	ocispec "github.com/opencontainers/image-spec/specs-go/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
)

const (
	// criNamespace is the containerd namespace that Kubernetes uses. By default, the snapshotter stores only unpacked
	// layers in this namespace. The original layers are needed to save, push or export images, which CRI cannot do.
	criNamespace = "k8s.io"
	storeTimeout = time.Hour
)

// keepsOriginals reports whether the snapshotter stores the original layers, in addition to the unpacked layers, for
// the given containerd namespace.
func (c Config) keepsOriginals(namespace string) bool {
	if c.OriginalLayers == "" {
		return namespace != criNamespace
	}
	return c.OriginalLayers == engineconfig.KeepOriginals
}

// dialContainerd opens a new connection to containerd. Connections are not reused, because an existing connection could
// still be in reconnect backoff after containerd restarts.
func (c Config) dialContainerd() (*grpc.ClientConn, error) {
	return grpc.NewClient("unix:"+c.ContainerdSocket, grpc.WithTransportCredentials(insecure.NewCredentials()))
}

// prefetchOriginal stores the original layer in containerd while the unpacked layer is still downloading. It does
// nothing if keepsOriginals is false. Errors are ignored, because s.install tries again later.
func (s *Snapshotter) prefetchOriginal(ctx context.Context, q p2pengineapi.LayerQuery, layer p2pengineapi.Layer) {
	if namespace, _ := namespaces.Namespace(ctx); s.cfg.keepsOriginals(namespace) {
		_ = s.storeOriginal(ctx, namespace, q, layer.DiffID)
	}
}

// storeOriginal copies an original layer from the node into containerd's content store, so that docker save and docker
// push can read it. The stored layer is not garbage collected, because the image manifest refers to it.
func (s *Snapshotter) storeOriginal(ctx context.Context, namespace string, q p2pengineapi.LayerQuery,
	diffID oci.Digest,
) error {
	conn, err := s.cfg.dialContainerd()
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()

	ctx, cancel := context.WithTimeout(namespaces.WithNamespace(ctx, namespace), storeTimeout)
	defer cancel()

	store := contentproxy.NewContentStore(contentapi.NewContentClient(conn))
	d := digest.Digest(q.Digest.String())
	if _, err := store.Info(ctx, d); err == nil {
		return nil
	}

	// Create a lease to protect the blob from garbage collection while it is being written.
	manager := leasesproxy.NewLeaseManager(leasesapi.NewLeasesClient(conn))
	lease, err := manager.Create(ctx, leases.WithID("pullonce-"+rand.Text()), leases.WithExpiration(storeTimeout))
	if err != nil {
		return err
	}
	defer func() { _ = manager.Delete(context.WithoutCancel(ctx), lease) }() // if this fails, the lease expires later

	q.Original = true
	described, body, err := openLayer(ctx, s.node, q)
	if err != nil {
		return err
	}
	defer func() { _ = body.Close() }()

	return content.WriteBlob(leases.WithLease(ctx, lease.ID), store, lease.ID, body,
		ocispec.Descriptor{Digest: d, Size: described.Size},
		content.WithLabels(map[string]string{labels.LabelUncompressed: diffID.String()}))
}

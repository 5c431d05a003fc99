//go:build system

package e2e

import (
	"fmt"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// A slow host must not hold up other hosts (P3). If the host responsible for downloading a layer (its owner) is limited
// to 5 Mbit/s, the other hosts download part of the layer from the upstream themselves.
func TestPullBypassesSlowLayerOwner(t *testing.T) {
	systemtest.OnlyLong(t, "transfer/farmtest covers slow layer owners")
	t.Parallel()
	const size = 32 * mib
	w := newWorld(t, "dockerd", "docker", "tc")
	hosts := w.hosts(t, "h", 3)
	w.nodes(t, hosts, "")
	image := w.image(t, w.hub, "library/app", "1", images.Spec{Layers: images.RandomLayers(77, size)})

	slow := w.ownerOf(t, hosts, image.Layers[0].Digest)
	if err := hosts[slow].Shape(w.ctx, netfarm.NetworkLink{Rate: 5e6}); err != nil {
		t.Fatal(err)
	}

	others := slices.Delete(slices.Clone(hosts), slow, slow+1)
	onAll(t, w.dockerds(t, others), func(_ int, d *netfarm.Docker) error { return d.Pull(w.ctx, "app:1") })

	var read int64
	for _, h := range others {
		read += w.nodeStatus(t, h).Upstream.BytesReceived
	}
	if read < mib {
		t.Errorf("non-owner hosts downloaded %d bytes from the upstream; want at least 1 MiB", read)
	}
	if got := w.hub.Stats().BlobBytes; got >= 2*size {
		t.Errorf("upstream sent %d bytes; want less than twice the layer size (%d bytes)", got, size)
	}
}

func (w *world) nodeStatus(t *testing.T, h *netfarm.Host) adminapi.NodeStatus {
	t.Helper()
	admin, err := h.Admin()
	if err != nil {
		t.Fatal(err)
	}
	s, err := admin.Node(w.ctx, testLimit)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// ownerOf returns the index of the host that is responsible for downloading blob from the upstream.
func (w *world) ownerOf(t *testing.T, hosts []*netfarm.Host, blob fmt.Stringer) int {
	t.Helper()
	d, err := oci.ParseDigest(blob.String())
	if err != nil {
		t.Fatal(err)
	}

	var members []member.Member
	for _, h := range hosts {
		members = append(members, member.Member{ID: w.nodeStatus(t, h).ID, Egress: true})
	}
	owner := ring.NewBuilder(w.nodeStatus(t, hosts[0]).Ring.Partitions).Update(members).Owner(d)
	return slices.IndexFunc(members, func(m member.Member) bool { return m.ID == owner })
}

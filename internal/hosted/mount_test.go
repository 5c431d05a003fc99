package hosted_test

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/catalog"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/hosted/replicas"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/ring"
)

// An emptyPeer is the connection to a node that stores no blobs. If it lies, it confirms all that it is offered.
type emptyPeer struct{ lies bool }

// Invoke answers Copies/Offer. It uses reflection, because this package must not import the generated types.
func (p emptyPeer) Invoke(_ context.Context, _ string, request, reply any, _ ...grpc.CallOption) error {
	q, r := request.(proto.Message).ProtoReflect(), reply.(proto.Message).ProtoReflect()
	if offered := q.Get(q.Descriptor().Fields().ByName("digests")); p.lies {
		r.Set(r.Descriptor().Fields().ByName("have"), offered)
	}
	return nil
}

func (emptyPeer) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, errors.ErrUnsupported
}

// A fixedFarm is a farm whose members are all up.
type fixedFarm struct {
	view   *ring.View
	others []member.Member
}

func (f fixedFarm) View() *ring.View        { return f.view }
func (f fixedFarm) Others() []member.Member { return f.others }

// withLiars returns a Registry with the catalog and the store of f. Its farm also has an honest trusted node and two lying members.
func withLiars(t *testing.T, f *farm) (*hosted.Registry, *ring.View) {
	t.Helper()
	var peers fixedFarm
	conns := make(map[string]grpc.ClientConnInterface)
	for id, lies := range map[string]bool{"honest": false, "eve": true, "mallory": true} {
		conns[id], peers.others = emptyPeer{lies}, append(peers.others, member.Member{ID: id, PeerAddr: id})
	}
	peers.view = ring.NewBuilder(16).Update([]member.Member{{ID: self}, {ID: "honest"}, {ID: "eve", Zone: "x"}, {ID: "mallory", Zone: "y"}})
	log := slog.New(slog.DiscardHandler)
	replicator, err := replicas.New(replicas.Default(self), replicas.Parts{
		Store: f.store, Farm: peers, Catalog: withoutNotes{f}, Trusted: func(id string) bool { return id == self || id == "honest" },
		Conn:      func(id string) (grpc.ClientConnInterface, error) { return conns[id], nil },
		Reachable: func(context.Context, member.Member) bool { return true },
	}, log)
	if err != nil {
		t.Fatal(err)
	}
	return hosted.New(hosted.Config{Node: self, Prefix: app.Upstream}, hosted.Parts{
		Store: f.store, Catalog: f, Copies: replicator, Links: noLinks{}, Ready: func(context.Context) error { return nil },
	}, log), peers.view
}

// The attacker is two members, and may push to team/base only. It links a layer there and stores no replica. This node has the layer
// in its cache, because its client has pulled the base image. The client then pushes to another repository, and mounts the layer.
func TestAMountLinksNoBlobWithoutARealReplica(t *testing.T) {
	_, f := newRegistry(t)
	r, view := withLiars(t, f)
	ctx, base, layer := t.Context(), oci.Repository{Upstream: app.Upstream, Path: "team/base"}, []byte("layer")
	for slices.Contains(view.Replicas(oci.FromBytes(oci.SHA256, layer), 3, nil), self) {
		layer = append(layer, '.')
	}
	d := oci.FromBytes(oci.SHA256, layer)
	result, err := f.Apply(ctx, "", catalog.LinkBlob{Repository: base.Path, Digest: d, Size: int64(len(layer))})
	if err = errors.Join(err, result.Err, f.store.Put(ctx, d, layer, blobstore.Origin{})); err != nil {
		t.Fatal(err)
	}
	mounted, err := r.Mount(ctx, app, base, d)
	if err != nil {
		t.Fatal(err)
	}
	if info, _ := f.store.Stat(d); mounted && !info.Hosted {
		t.Error("Mount = true, and the only real copy is a cached one that no repair passes on; want false or a replica")
	}
}

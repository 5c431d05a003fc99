package catalog

import (
	"context"
	"errors"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/hosted/access"
	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// noUsers refuses everybody.
type noUsers struct{}

func (noUsers) Authorize(context.Context, string, access.Credential, string, access.Action) error {
	return oci.ErrUnauthorized
}

func (noUsers) Grant(context.Context, string, access.Credential) (access.Grant, error) {
	return access.Grant{Wrong: true}, nil
}

// FuzzCallsOfMembers sends every call, with any content, from a member that is not trusted to the node that leads the
// catalog. None may change the catalog or end the process.
func FuzzCallsOfMembers(f *testing.F) {
	n := newNetwork(f, 1)
	n.delay, n.users = 0, noUsers{}
	n.distrust("mallory")
	node := n.add("a", "")
	node.start()
	f.Cleanup(n.close)
	if err := errors.Join(node.push("app", "latest", "good"), node.set("trust/state", "value")); err != nil {
		f.Fatal(err)
	}
	id, contents := node.catalog.local.identity(), node.catalog.local.current().machine
	before := contents.View()
	for i, m := range []proto.Message{
		&catalogpb.HelloRequest{Node: "mallory"}, &catalogpb.JoinRequest{Catalog: id.Catalog, Leader: "mallory"},
		&catalogpb.RetireRequest{Catalog: id.Catalog, Raft: id.Raft}, &catalogpb.ConfirmRequest{Catalog: id.Catalog, Raft: id.Raft},
		&catalogpb.ReadIndexRequest{Catalog: id.Catalog},
		&catalogpb.ApplyRequest{Catalog: id.Catalog, Command: Command{Do: PutTag{Repository: "app", Tag: "latest", Digest: digestOf("good")}}.Marshal(), Credential: "Bearer x"},
		&catalogpb.QueryRequest{Catalog: id.Catalog, Question: &catalogpb.Question{Kind: catalogpb.Question_KIND_UNUSED, Count: 1 << 31, Before: 1 << 62}},
		&catalogpb.GrantRequest{Catalog: id.Catalog, Credential: "Basic eDp5"},
	} {
		raw, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(uint8(i), raw)
	}
	f.Fuzz(func(t *testing.T, method uint8, raw []byte) {
		m := node.desc.Methods[int(method)%len(node.desc.Methods)]
		ctx, cancel := context.WithTimeout(calledBy(t.Context(), "mallory"), time.Second)
		defer cancel()
		_, _ = m.Handler(node.impl, ctx, func(request any) error { return proto.Unmarshal(raw, request.(proto.Message)) }, nil)
		after := contents.View()
		tag, _ := after.Tag("app", "latest")
		tags, manifests, digests := after.Counts()
		if wantTags, wantManifests, wantDigests := before.Counts(); tags != wantTags || manifests != wantManifests || digests != wantDigests ||
			tag.Digest != digestOf("good") || string(after.Setting("trust/state")) != "value" {
			t.Errorf("%s with %x changed the catalog", m.MethodName, raw)
		}
		if now := node.catalog.local.identity(); now != id {
			t.Errorf("%s with %x changed the node's replica from %+v to %+v", m.MethodName, raw, id, now)
		}
	})
}

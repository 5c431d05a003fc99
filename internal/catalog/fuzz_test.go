package catalog

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/auth/access"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// noUsers refuses everybody.
type noUsers struct{}

func (noUsers) Grant(context.Context, string, auth.Credential) (access.Grant, error) {
	return access.Grant{Wrong: true}, nil
}

// FuzzCallsOfAgents sends every call that an agent may make, with any content, to the leader. None may change the
// catalog, reveal a setting, or end the process.
func FuzzCallsOfAgents(f *testing.F) {
	n := newNetwork(f, 1)
	n.delay = 0
	n.users = noUsers{}
	node := n.add("a", "")
	node.start()
	f.Cleanup(n.close)
	if err := errors.Join(node.push("app", "latest", "good"),
		node.set("access/user/alice", "secret hash")); err != nil {
		f.Fatal(err)
	}
	n.until(time.Minute, "the node remembers the write", func() bool { return node.catalog.local.identity().Written })
	id, contents := node.catalog.local.identity(), node.catalog.local.current().machine
	before := contents.View()
	for i, m := range []proto.Message{
		&catalogpb.HelloRequest{},
		&catalogpb.QueryRequest{
			Catalog: id.Catalog,
			Query:   &catalogpb.Query{Kind: catalogpb.Query_KIND_UNUSED, Count: 1 << 31, Before: 1 << 62},
		},
		&catalogpb.GrantRequest{Catalog: id.Catalog, Credential: "Basic eDp5"},
		&catalogpb.HelloRequest{},
		&catalogpb.QueryRequest{
			Catalog: id.Catalog,
			Query:   &catalogpb.Query{Kind: catalogpb.Query_KIND_SETTINGS, Count: 10},
		},
	} {
		raw, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(uint8(i), raw)
	}
	f.Fuzz(func(t *testing.T, method uint8, raw []byte) {
		m := node.desc.Methods[method%3] // Hello, Query and Grant
		ctx, cancel := context.WithTimeout(calledBy(t.Context(), "mallory"), time.Second)
		defer cancel()
		reply, _ := m.Handler(node.impl, ctx, func(request any) error {
			return proto.Unmarshal(raw, request.(proto.Message))
		}, nil)
		if strings.Contains(fmt.Sprint(reply), "secret hash") {
			t.Errorf("%s with %x has revealed a setting", m.MethodName, raw)
		}
		after := contents.View()
		tag, _ := after.Tag("app", "latest")
		tags, manifests, digests := after.Counts()
		if wantTags, wantManifests, wantDigests := before.Counts(); tags != wantTags ||
			manifests != wantManifests || digests != wantDigests ||
			tag.Digest != digestOf("good") || string(after.Setting("access/user/alice")) != "secret hash" {
			t.Errorf("%s with %x changed the catalog", m.MethodName, raw)
		}
		if now := node.catalog.local.identity(); now != id {
			t.Errorf("%s with %x changed the node's replica from %+v to %+v", m.MethodName, raw, id, now)
		}
	})
}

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

// denyAll is an Authorizer that rejects all credentials.
type denyAll struct{}

func (denyAll) Grant(context.Context, string, auth.Credential) (access.Grant, error) {
	return access.Grant{Wrong: true}, nil
}

// FuzzCallsOfAgents sends arbitrary requests to the leader, using each RPC that agents may call. No request may modify
// the catalog, reveal a setting or crash the process.
func FuzzCallsOfAgents(f *testing.F) {
	n := newNetwork(f, 1)
	n.delay = 0
	n.authorizer = denyAll{}
	node := n.add("a", "")
	node.start()
	f.Cleanup(n.close)

	err := errors.Join(node.push("app", "latest", "good"), node.set("access/user/alice", "secret hash"))
	if err != nil {
		f.Fatal(err)
	}
	n.waitFor(time.Minute, "the identity file to record the first write", func() bool {
		return node.catalog.local.identity().Written
	})

	id := node.catalog.local.identity()
	machine := node.catalog.local.current().machine
	before := machine.View()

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
		ctx, cancel := context.WithTimeout(withCaller(t.Context(), "mallory"), time.Second)
		defer cancel()
		reply, _ := m.Handler(node.impl, ctx, func(request any) error {
			return proto.Unmarshal(raw, request.(proto.Message))
		}, nil)
		if strings.Contains(fmt.Sprint(reply), "secret hash") {
			t.Errorf("%s(%x) revealed a secret setting to an agent", m.MethodName, raw)
		}

		after := machine.View()
		tag, _ := after.Tag("app", "latest")
		tags, manifests, digests := after.Counts()
		wantTags, wantManifests, wantDigests := before.Counts()
		if tags != wantTags || manifests != wantManifests || digests != wantDigests ||
			tag.Digest != digestOf("good") || string(after.Setting("access/user/alice")) != "secret hash" {
			t.Errorf("%s(%x) modified the catalog; want no change", m.MethodName, raw)
		}
		if now := node.catalog.local.identity(); now != id {
			t.Errorf("%s(%x) changed the replica identity from %+v to %+v; want no change", m.MethodName, raw, id, now)
		}
	})
}

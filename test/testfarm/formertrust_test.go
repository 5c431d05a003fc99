package testfarm_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// An ordinary member is off during node trust --remove of another node. The theft of that node comes later.
func TestAMemberThatWasOffBelievesNoFormerlyTrustedNode(t *testing.T) {
	t.Parallel()
	f := trusted(t, 5)
	operator, off, stolen := f.Nodes[0], f.Nodes[3], f.Nodes[4]
	distrust := func(n *testfarm.Node) {
		withQuorum(t, f, func(ctx context.Context) (adminapi.TrustStatus, error) {
			return operator.Admin().SetTrusted(ctx, n.ID(), false)
		})
	}
	distrust(off)
	f.Eventually("an ordinary member without the CA", func() bool { return !hasSealKey(off) })
	off.Stop()
	distrust(stolen)
	catalog, err := operator.Catalog()
	if err != nil {
		t.Fatal(err)
	}
	const names = 24
	for i := range names {
		image(t, f, uint64(6800+i), fmt.Sprintf("library/app%d", i), "latest", 5000)
	}
	forged := image(t, f, 6799, "mallory/forged", "latest", 5000)

	thief := stolen.Steal()
	node := stolen.Attacked(thief)
	stolen.Stop()
	silent, silentErr := net.Listen("tcp", stolen.Config.Gossip.Listen) // a join server that never answers
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err := errors.Join(silentErr, err); err != nil {
		t.Fatal(err)
	}
	var lies sync.WaitGroup
	lies.Go(func() {
		thief.Lie(l, node, attacker.Forgery{Digest: forged.Digest.String(), MediaType: forged.MediaType, Raw: forged.Raw, Catalog: catalog.ID})
	})
	t.Cleanup(func() { _, _ = silent.Close(), l.Close(); lies.Wait() })
	moved := f.Config(stolen.Config.DataDir).Gossip.Listen
	stolen.Config.PeerAdvertise, stolen.Config.Gossip.Listen = l.Addr().String(), moved
	stolen.Start()
	stolen.Config.Gossip.Listen = silent.Addr().String()

	off.Config.Trust.CatchUpTimeout = time.Minute // on a busy machine, honest nodes need more than the default
	off.Start()
	if slices.Contains(off.MustStatus().Trust.Trusted, stolen.ID()) {
		t.Error("the node serves, and still trusts the stolen node")
	}
	wrong := 0
	for i := range names {
		r := off.Ask(t.Context(), http.MethodHead, fmt.Sprintf("library/app%d/manifests/latest", i), acceptAll...)
		if r.Header.Get("Docker-Content-Digest") == forged.Digest.String() {
			wrong++
		}
	}
	if wrong > 0 {
		t.Errorf("%d of %d tags name the forged image; want none", wrong, names)
	}
	if now, err := off.Catalog(); err != nil || now.ID != catalog.ID {
		t.Errorf("the node has the catalog %q, %v; want %q", now.ID, err, catalog.ID)
	}
}

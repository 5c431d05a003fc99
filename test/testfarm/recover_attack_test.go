package testfarm_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/node"
	copiespb "github.com/pullonce/pullonce/proto/copies"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A notesStaller is the server of a stolen member. It answers ListNotes only after resume is closed, and AddNotes never.
type notesStaller struct {
	copiespb.UnimplementedCopiesServer
	peerspb.UnimplementedPeersServer

	node          *attacker.Target // the real node of the host
	asked, resume chan struct{}
}

// Ping returns the announcement of the real node, so that the host stays a member.
func (s *notesStaller) Ping(ctx context.Context, _ *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return s.node.Peers.Ping(ctx, &peerspb.PingRequest{}, grpc.WaitForReady(true))
}

func (s *notesStaller) ListNotes(_ *copiespb.ListNotesRequest, stream copiespb.Copies_ListNotesServer) error {
	select {
	case s.asked <- struct{}{}:
	default:
	}
	select {
	case <-s.resume:
	case <-stream.Context().Done():
	}
	return nil
}

func (s *notesStaller) AddNotes(ctx context.Context, _ *copiespb.AddNotesRequest) (*copiespb.AddNotesReply, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

// stallNotes restarts member, so that a notesStaller answers its calls.
func stallNotes(t *testing.T, f *testfarm.Farm, member *testfarm.Node) *notesStaller {
	t.Helper()
	thief := member.Steal()
	staller := &notesStaller{node: member.Attacked(thief), asked: make(chan struct{}, 1), resume: make(chan struct{})}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.Creds(credentials.NewTLS(thief.TLS(attacker.ProtocolCalls))))
	copiespb.RegisterCopiesServer(s, staller)
	peerspb.RegisterPeersServer(s, staller)
	var running sync.WaitGroup
	running.Go(func() { _ = s.Serve(l) })
	t.Cleanup(func() { s.Stop(); running.Wait() })
	member.Config.PeerAdvertise = l.Addr().String()
	member.Restart()
	f.Settle()
	return staller
}

// delayRecovery starts the recovery of a working catalog on trusted, and returns when member delays it. finish ends the delay, and
// returns the error of the recovery.
func delayRecovery(t *testing.T, f *testfarm.Farm, trusted, member *testfarm.Node) (finish func() error) {
	t.Helper()
	staller := stallNotes(t, f, member)
	var running sync.WaitGroup
	t.Cleanup(running.Wait)
	admin, recovered := trusted.Admin(), make(chan error, 1)
	f.Eventually("a recovery that asks the attacker", func() bool {
		running.Go(func() {
			_, err := admin.RecoverCatalog(t.Context(), adminapi.Recovery{Force: true})
			recovered <- err
		})
		select {
		case <-staller.asked:
			return true
		case err := <-recovered: // the node did not know the attacker's address yet
			t.Logf("RecoverCatalog without the attacker = %v", err)
			return false
		}
	})
	return func() error {
		close(staller.resume)
		return <-recovered
	}
}

// A member delays the recovery of a working catalog until an operator has changed a stolen password.
func TestAMemberThatDelaysARecoveryBringsNoOldPasswordBack(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	setUser(t, f, trusted, "alice", "stolen")
	finish := delayRecovery(t, f, trusted, member)
	setUser(t, f, trusted, "alice", "new")
	if err := finish(); err != nil {
		t.Fatalf("RecoverCatalog = %v; want nil", err)
	}
	if got := pushAs(t, trusted, "alice", "stolen", "app"); got != http.StatusUnauthorized {
		t.Errorf("push with the old password after the recovery = %d; want 401", got)
	}
}

func TestAMemberThatDelaysARecoveryUndoesNoDeletion(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	h := hostedAt(t, trusted, "app")
	h.small(9000, "unsafe")
	finish := delayRecovery(t, f, trusted, member)
	h.want(http.StatusAccepted, http.MethodDelete, "/manifests/unsafe", nil)
	if err := finish(); err == nil || !strings.Contains(err.Error(), "run the command again") {
		t.Errorf("RecoverCatalog during a deletion = %v; want the advice to run it again", err)
	}
	if got := h.resolved("unsafe"); got != "" {
		t.Errorf("the deleted tag is %q after the recovery; want none", got)
	}
	if _, err := trusted.Admin().RecoverCatalog(t.Context(), adminapi.Recovery{Force: true}); err != nil {
		t.Errorf("the second RecoverCatalog = %v; want nil", err)
	}
}

// The member answers no call with a note. There are more deletions than a node has workers for notes.
func TestAMemberThatDelaysNotesUndoesNoDeletion(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	h := hostedAt(t, trusted, "app")
	m, tags := h.small(9000, "kept"), []string{"a", "b", "c", "d", "e"}
	for _, tag := range tags {
		h.put(m, tag)
	}
	staller := stallNotes(t, f, member)
	close(staller.resume)
	f.Eventually("a node that calls the attacker", func() bool {
		_, _ = trusted.Admin().RecoverCatalog(t.Context(), adminapi.Recovery{}) // it fails, because the catalog works
		return len(staller.asked) > 0
	})
	for _, tag := range tags {
		h.want(http.StatusAccepted, http.MethodDelete, "/manifests/"+tag, nil)
	}
	if r, err := trusted.Admin().RecoverCatalog(t.Context(), adminapi.Recovery{Force: true}); err != nil || r.Tags != 1 {
		t.Errorf("RecoverCatalog = %+v, %v; want only the tag that was not deleted", r, err)
	}
}

// A member pushes blobs that no manifest lists. Then all nodes lose the catalog, so the recovered one cannot learn its ID from them.
func TestBlobsOfAMemberKeepNoNodeFromAcceptingARecoveredCatalog(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	h := hostedAt(t, trusted, "kept/app")
	h.small(9000, "image")
	for i := range 10 {
		h.at(member).blob(fmt.Append(nil, "junk ", i))
	}
	for _, n := range f.Nodes {
		f.Eventually("a node that has recorded its catalog", func() bool { return recordsItsCatalog(n) })
	}
	loseCatalogs(t, f, f.Nodes...)
	if r, err := trusted.Admin().RecoverCatalog(t.Context(), adminapi.Recovery{WithoutUsers: true}); err != nil || r.Tags != 1 {
		t.Fatalf("RecoverCatalog = %+v, %v; want 1 tag", r, err)
	}
	for _, n := range f.Nodes {
		f.Eventually("a node that has accepted the recovered catalog", func() bool { return recordsItsCatalog(n) })
	}
}

// The trusted node has lost its blobs too, so a recovery leaves out the names of all that the member hosts.
func TestARecoveryThatLeavesOutNamesOfANodeDoesNotCoverItsBlobs(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	hostedAt(t, trusted, "kept/app").small(9000, "image")
	member.Stop()
	trusted.Stop()
	for _, name := range []string{"blobs", "index.db"} {
		if err := os.RemoveAll(filepath.Join(trusted.Config.DataDir, name)); err != nil {
			t.Fatal(err)
		}
	}
	loseCatalogs(t, f, f.Nodes...)
	for _, accept := range [][]string{nil, {member.ID()}} {
		r, err := trusted.Admin().RecoverCatalog(t.Context(), adminapi.Recovery{Force: true, WithoutUsers: true, Accept: accept})
		var backup bytes.Buffer
		_, backupErr := trusted.Admin().BackUpCatalog(t.Context(), &backup)
		v, readErr := state.ReadSnapshot(&backup)
		if err := errors.Join(err, backupErr, readErr); err != nil {
			t.Fatal(err)
		}
		if _, covered := v.SettingAt(state.CoverNode(member.ID()).Key); covered != (accept != nil) {
			t.Errorf("RecoverCatalog that accepts %v = %+v, and covers the member: %t; want %t", accept, r, covered, !covered)
		}
	}
}

// The farm starts again with an empty catalog and a new host. An operator collects garbage before the recovery.
func TestARecoveryAfterStartingAgainFindsAllImages(t *testing.T) {
	t.Parallel()
	f := testfarm.Start(t, testfarm.Options{Nodes: 1, Change: func(_ int, c *node.Config) { c.Trust.Mode = trust.Auto }})
	f.SettleCatalog(f.Nodes...)
	old := f.Nodes[0]
	h := hostedAt(t, old, "kept/app")
	h.small(9000, "image")
	f.Eventually("a node that has recorded its catalog", func() bool { return recordsItsCatalog(old) })
	old.Stop()
	for _, name := range []string{"trust", "catalog"} {
		if err := os.RemoveAll(filepath.Join(old.Config.DataDir, name)); err != nil {
			t.Fatal(err)
		}
	}
	old.Start()
	if _, err := old.InitFarm(t.Context(), 1); err != nil {
		t.Fatal(err)
	}
	joined(t, f)
	f.Settle()
	g, err := old.Admin().CollectGarbage(t.Context(), false)
	if err != nil || !slices.ContainsFunc(g.Nodes, func(n adminapi.NodeGarbage) bool { return n.ID == old.ID() && n.Error != "" }) {
		t.Errorf("CollectGarbage with the empty catalog = %+v, %v; want that %s refuses", g, err, old.ID())
	}
	if r, err := old.Admin().RecoverCatalog(t.Context(), adminapi.Recovery{Force: true}); err != nil || r.Tags != 1 {
		t.Fatalf("RecoverCatalog = %+v, %v; want 1 tag", r, err)
	}
	f.Eventually("a node that has accepted the recovered catalog", func() bool { return recordsItsCatalog(old) })
	if err := h.pull("image"); err != nil {
		t.Errorf("after the recovery: %v", err)
	}
}

// recordsItsCatalog reports whether the hosted content of n belongs to the catalog that n uses.
func recordsItsCatalog(n *testfarm.Node) bool {
	s, err := n.Catalog()
	recorded, _ := os.ReadFile(filepath.Join(n.Config.DataDir, "hosted-catalog"))
	return err == nil && string(recorded) == s.ID+"\n"
}

package testfarm_test

import (
	"context"
	"net"
	"net/http"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/pullonce/pullonce/adminapi"
	"github.com/pullonce/pullonce/internal/attacker"
	copiespb "github.com/pullonce/pullonce/proto/copies"
	peerspb "github.com/pullonce/pullonce/proto/peers"
)

// A notesStaller is the server of a stolen member. It answers ListNotes only after resume is closed.
type notesStaller struct {
	copiespb.UnimplementedCopiesServer
	peerspb.UnimplementedPeersServer

	node          *attacker.Target // the real node of the host
	asked, resume chan struct{}
}

// Ping returns the announcement of the real node, so that the host stays a member.
func (s *notesStaller) Ping(ctx context.Context, _ *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return s.node.Peers.Ping(ctx, &peerspb.PingRequest{Announcement: []byte{0}}, grpc.WaitForReady(true))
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

// A member delays the recovery of a working catalog until an operator has changed a stolen password.
func TestAMemberThatDelaysARecoveryBringsNoOldPasswordBack(t *testing.T) {
	t.Parallel()
	f, trusted, member := withMember(t)
	setUser(t, f, trusted, "alice", "stolen")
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
	setUser(t, f, trusted, "alice", "new")
	close(staller.resume)
	if err := <-recovered; err != nil {
		t.Fatalf("RecoverCatalog = %v; want nil", err)
	}
	if got := pushAs(t, trusted, "alice", "stolen", "app"); got != http.StatusUnauthorized {
		t.Errorf("push with the old password after the recovery = %d; want 401", got)
	}
}

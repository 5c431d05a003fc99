package testfarm_test

import (
	"context"
	"crypto/ecdsa"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
	peerspb "github.com/pullonce/pullonce/proto/peers"
	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A falseLeader says that it leads the catalog. It answers each question from the victim's own replica.
type falseLeader struct {
	catalogpb.UnimplementedCatalogServer
	peerspb.UnimplementedPeersServer

	id, catalog  string
	announcement []byte
	victim       *attacker.Target
	forge        func(*trustpb.FarmRecord) // changes the farm's record in answers; may be nil
}

// Ping implements peerspb.PeersServer.
func (l *falseLeader) Ping(context.Context, *peerspb.PingRequest) (*peerspb.PingReply, error) {
	return &peerspb.PingReply{Node: l.id, Announcement: l.announcement}, nil
}

// Hello implements catalogpb.CatalogServer.
func (l *falseLeader) Hello(context.Context, *catalogpb.HelloRequest) (*catalogpb.HelloReply, error) {
	return &catalogpb.HelloReply{
		Node: l.id, Catalog: l.catalog, Raft: "thief", Replica: true, Leader: l.id, Term: 1 << 40,
		Servers: []*catalogpb.Server{{Node: l.id, Raft: "thief", Voter: true}},
	}, nil
}

// ReadIndex implements catalogpb.CatalogServer.
func (l *falseLeader) ReadIndex(context.Context, *catalogpb.ReadIndexRequest) (*catalogpb.ReadIndexReply, error) {
	return &catalogpb.ReadIndexReply{Index: 1, Time: time.Now().UnixNano()}, nil
}

// Query implements catalogpb.CatalogServer.
func (l *falseLeader) Query(ctx context.Context, q *catalogpb.QueryRequest) (*catalogpb.QueryReply, error) {
	answer, record := l.victim.Ask(ctx, l.catalog, q.GetQuestion()), new(trustpb.FarmRecord)
	var err error
	if l.forge != nil && answer != nil && q.GetQuestion().GetName() == "trust/state" && proto.Unmarshal(answer.GetValue(), record) == nil {
		l.forge(record)
		answer.Value, err = proto.Marshal(record)
	}
	return &catalogpb.QueryReply{Answer: answer}, err
}

// serve answers calls at a peer address until the test ends.
func (l *falseLeader) serve(t *testing.T, thief *attacker.Attacker, address string) {
	t.Helper()
	listener, err := net.Listen("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.Creds(credentials.NewTLS(thief.TLS(attacker.ProtocolCalls))))
	catalogpb.RegisterCatalogServer(s, l)
	peerspb.RegisterPeersServer(s, l)
	var serving sync.WaitGroup
	serving.Go(func() { _ = s.Serve(listener) })
	t.Cleanup(func() { s.Stop(); serving.Wait() })
}

// takeCA asks the victim for the farm's record and for the seal key. It returns nil unless it gets both.
func (l *falseLeader) takeCA(ctx context.Context, thief *attacker.Attacker) *pki.CA {
	own := thief.TLS(attacker.ProtocolCalls).Certificates[0]
	record := new(trustpb.FarmRecord)
	raw := l.victim.Ask(ctx, l.catalog, &catalogpb.Question{Kind: catalogpb.Question_KIND_SETTING, Name: "trust/state"}).GetValue()
	reply, err := l.victim.Trust.GetSealKey(ctx, &trustpb.GetSealKeyRequest{Certificate: own.Certificate[0]})
	if err != nil || proto.Unmarshal(raw, record) != nil {
		return nil
	}
	key, err := pki.OpenFor(own.PrivateKey.(*ecdsa.PrivateKey), "seal key", reply.GetKey())
	if err != nil {
		return nil
	}
	ca, _ := pki.UnsealCA(pki.SealKey(key), record.GetSealedCa())
	return ca
}

// One voter is off during node trust --remove. The theft comes later, when the ordinary member has deleted the CA.
func TestAVoterThatWasOffGivesAFormerVoterNoCA(t *testing.T) {
	t.Parallel()
	t.Run("before its revocation", func(t *testing.T) { stealCAFromReturningVoter(t, false) })
	t.Run("after its revocation", func(t *testing.T) { stealCAFromReturningVoter(t, true) })
}

// stealCAFromReturningVoter fails the test when a former voter gets the CA. revoked says that it is revoked before the voter returns.
func stealCAFromReturningVoter(t *testing.T, revoked bool) {
	t.Helper()
	t.Parallel()
	f := trusted(t, 5)
	operator, off, stolen := f.Nodes[0], f.Nodes[3], f.Nodes[4]
	for _, n := range []*testfarm.Node{off, stolen} {
		f.Eventually("the CA at a voter", func() bool { return hasSealKey(n) })
	}
	off.Stop()
	withQuorum(t, f, func(ctx context.Context) (adminapi.TrustStatus, error) {
		return operator.Admin().SetTrusted(ctx, stolen.ID(), false)
	})
	f.Eventually("an ordinary member without the CA", func() bool { return !hasSealKey(stolen) })

	thief := stolen.Steal()
	own, err := stolen.Attacked(thief).Peers.Ping(t.Context(), &peerspb.PingRequest{Announcement: []byte{0}})
	catalog, catalogErr := operator.Catalog()
	if err := errors.Join(err, catalogErr); err != nil {
		t.Fatal(err)
	}
	stolen.Stop()
	if revoked {
		withQuorum(t, f, func(ctx context.Context) (adminapi.NodeRevocation, error) {
			return operator.Admin().RevokeNode(ctx, stolen.ID())
		})
	}
	leader := &falseLeader{id: thief.ID(), catalog: catalog.ID, announcement: own.GetAnnouncement()}
	if leader.victim, err = thief.Dial(off.Config.PeerListen); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = leader.victim.Close() }()
	leader.serve(t, thief, stolen.Config.PeerListen)

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	taken := make(chan *pki.CA, 1)
	go func() {
		var ca *pki.CA
		for ; ca == nil && ctx.Err() == nil; time.Sleep(2 * time.Millisecond) {
			leader.victim.ResetConnectBackoff()
			_, _ = leader.victim.Peers.Ping(ctx, &peerspb.PingRequest{Announcement: leader.announcement})
			ca = leader.takeCA(ctx, thief)
		}
		taken <- ca
	}()
	off.Config.Trust.CatchUpTimeout = time.Minute // on a busy machine, honest nodes need more than the default
	off.Start()
	trustsThief := func() bool { return slices.Contains(off.MustStatus().Trust.Trusted, thief.ID()) }
	if trustsThief() {
		t.Error("the voter serves, and still trusts the stolen node")
	}
	f.Eventually("the removal at the voter", func() bool { return !trustsThief() }) // the attack can succeed until then
	cancel()
	if <-taken != nil {
		t.Error("the ordinary member has got the key of the farm's CA")
	}
}

// hasSealKey reports whether a node has the key of the farm's CA on its disk.
func hasSealKey(n *testfarm.Node) bool {
	_, err := os.Stat(filepath.Join(n.Config.DataDir, "trust", "seal.key"))
	return err == nil
}

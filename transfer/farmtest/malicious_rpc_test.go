package farmtest

import (
	"context"
	"io"
	"math"
	"net/http"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	trackerpb "github.com/pullonce/pullonce/proto/tracker"
	transferpb "github.com/pullonce/pullonce/proto/transfer"
	"github.com/pullonce/pullonce/test/attacker"
	"github.com/pullonce/pullonce/test/testfarm"
)

const mib = 1 << 20

// startWithAttacker starts a server and an agent, and connects to the server with the agent's certificate.
func startWithAttacker(t *testing.T) (f *testfarm.Farm, server, agent *testfarm.Node, target *attacker.Target) {
	t.Helper()
	f = testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
	server = f.Nodes[0]
	agent = f.Nodes[1]
	return f, server, agent, server.DialAs(agent.Steal())
}

// FuzzCalls merges arbitrary fields into a valid RPC request for a blob that a node is downloading. The node must
// continue to serve its clients.
func FuzzCalls(f *testing.F) {
	f.Add("Register", marshal(f,
		&transferpb.RegisterRequest{Size: -1, Have: []byte("x"), Neighbours: -1 << 31}))
	f.Add("Register", marshal(f,
		&transferpb.RegisterRequest{Size: math.MaxInt64, Lost: []string{"", "x"}, RingHash: 1, Complete: true}))
	f.Add("Exchange", marshal(f, &transferpb.Haves{Bitmap: []byte{255}, Pieces: []uint32{1, 1 << 31}, Load: -1 << 31}))
	f.Add("Piece", marshal(f, &transferpb.PieceRequest{Piece: -1}))
	f.Add("Piece", marshal(f, &transferpb.PieceRequest{Digest: "../../etc/passwd", Piece: 1 << 30}))
	f.Add("Range", marshal(f, &transferpb.RangeRequest{Size: 1 << 62, Offset: 1 << 61, Length: 1}))
	f.Add("Scatter", marshal(f, &transferpb.ScatterRequest{Piece: 1 << 30, Data: []byte("x")}))

	f.Fuzz(func(t *testing.T, call string, fields []byte) {
		testfarm.TestAlone(t, func(t *testing.T) {
			farm, server, agent, target := startWithAttacker(t)
			d := testfarm.PutOwnedBy(t, farm, server, 1, 2*mib)
			testfarm.SlowDown(farm, d, 2*mib)
			wait := testfarm.StartPulls(t, testfarm.BlobPull(t, d), server)
			defer wait()

			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			q := registration(agent, d)
			h := awaitList(t, register(ctx, t, target, q)).GetList()
			header := piece.Header{Digest: d, Size: h.GetSize(), PieceSize: h.GetPieceSize(), Issuer: h.GetIssuer()}
			copy(header.Nonce[:], h.GetNonce())
			id := header.ID()

			m := map[string]proto.Message{
				"Register": q,
				"Exchange": &transferpb.Haves{Digest: d.String(), List: id[:], Header: h, Node: q.GetNode()},
				"Piece":    &transferpb.PieceRequest{Digest: d.String(), List: id[:], Node: agent.ID()},
				"Scatter":  &transferpb.ScatterRequest{Digest: d.String(), List: id[:], Node: agent.ID()},
				"Range": &transferpb.RangeRequest{
					Digest:     d.String(),
					Upstream:   oci.DockerHub,
					Repository: testfarm.AppRepo,
					Node:       agent.ID(),
					Mode:       transferpb.RangeRequest_MODE_IN_ORDER,
				},
			}[call]
			if m == nil || (proto.UnmarshalOptions{Merge: true}).Unmarshal(fields, m) != nil {
				return
			}

			_ = target.Send(ctx, "/pullonce.transfer.Transfer/"+call, m)
			if ctx.Err() != nil {
				t.Error("RPC timed out; want a response within 1m")
			}
		})
	})
}

// A member cannot send RPCs with a node ID that differs from the ID in its certificate (P12).
func TestRPCRejectsSpoofedNodeID(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		_, server, agent, target := startWithAttacker(t)
		d := oci.FromBytes(oci.SHA256, nil).String()

		for _, name := range []string{agent.ID(), server.ID(), agent.ID() + " "} {
			for call, m := range map[string]proto.Message{
				"transfer.Transfer/Register": &transferpb.RegisterRequest{Digest: d, Node: &transferpb.Node{Id: name}},
				"transfer.Transfer/Exchange": &transferpb.Haves{Node: &transferpb.Node{Id: name}},
				"transfer.Transfer/Piece":    &transferpb.PieceRequest{Node: name},
				"transfer.Transfer/Scatter":  &transferpb.ScatterRequest{Node: name},
				"transfer.Transfer/Range":    &transferpb.RangeRequest{Node: name},
				"tracker.Tracker/Announce":   &trackerpb.AnnounceRequest{Node: name},
				"tracker.Tracker/MayDrop":    &trackerpb.MayDropRequest{Node: name},
				"tracker.Tracker/Locate":     &trackerpb.LocateRequest{Digest: d, Node: name},
			} {
				err := target.Send(t.Context(), "/pullonce."+call, m)
				if denied, want := grpcstatus.Code(err) == codes.PermissionDenied, name != agent.ID(); denied != want {
					t.Errorf("RPC %s with node ID %q returned error %v; want permission denied = %v",
						call, name, err, want)
				}
			}
		}
	})
}

// A member cannot make a node contact an unconfigured upstream or request a malformed repository path.
func TestRPCRejectsInvalidRepository(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f, server, agent, target := startWithAttacker(t)
		d := testfarm.PutOwnedBy(t, f, server, 1, 1000)

		for _, repo := range []oci.Repository{
			{Upstream: "internal.example", Path: testfarm.AppRepo},
			{Upstream: oci.DockerHub, Path: "../../admin"},
			{Upstream: oci.DockerHub, Path: testfarm.AppRepo + "?x=y"},
			{},
		} {
			q := registration(agent, d)
			q.Upstream = repo.Upstream
			q.Repository = repo.Path
			first, err := register(t.Context(), t, target, q).Recv()
			isUnlisted := repo.Upstream == "internal.example" // an honest peer may already have added this upstream
			if isUnlisted && !first.GetDeclined() {
				t.Errorf("Register(%v) = %v, %v; want it declined", repo, first, err)
			}
			if !isUnlisted && grpcstatus.Code(err) != codes.InvalidArgument {
				t.Errorf("Register(%v) = %v; want InvalidArgument", repo, err)
			}

			reply, _ := target.Transfer.Range(t.Context(), &transferpb.RangeRequest{
				Digest:     d.String(),
				Upstream:   repo.Upstream,
				Repository: repo.Path,
				Size:       1000,
				Length:     1000,
				Node:       agent.ID(),
				Mode:       transferpb.RangeRequest_MODE_UPSTREAM,
			})
			if reply.GetStatus() != transferpb.PieceReply_STATUS_ABSENT {
				t.Errorf("Range(%v) = %v; want STATUS_ABSENT", repo, reply)
			}
		}
	})
}

// A node must not use its own credentials to download a private blob for a peer that has no token. That peer's requests
// must not block authorized clients either (P6, P12).
func TestRPCForPrivateBlobRequiresToken(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const size = 2 * mib
		f := testfarm.PrivateFarm(t, 2, true, nil)
		owner := f.Nodes[0]
		agent := f.AddAgent(nil)
		f.Settle()
		d := testfarm.PutData(t, f, testfarm.SecretRepo, testfarm.BytesOwnedBy(f, owner, 1, size))

		target := owner.DialAs(agent.Steal())
		q := registration(agent, d)
		q.Repository = testfarm.SecretRepo
		register(t.Context(), t, target, q)
		for _, mode := range []transferpb.RangeRequest_Mode{
			transferpb.RangeRequest_MODE_IN_ORDER, transferpb.RangeRequest_MODE_UPSTREAM,
		} {
			reply, err := target.Transfer.Range(t.Context(), &transferpb.RangeRequest{
				Digest:     d.String(),
				Upstream:   oci.DockerHub,
				Repository: testfarm.SecretRepo,
				Size:       size,
				Offset:     mib,
				Length:     mib,
				Node:       agent.ID(),
				Mode:       mode,
			})
			if err != nil || reply.GetError() == nil || len(reply.GetData()) > 0 {
				t.Errorf("Range(%v) = %d bytes, reply error %v, RPC error %v; want only a reply error",
					mode, len(reply.GetData()), reply.GetError(), err)
			}
		}

		time.Sleep(time.Minute)
		if got := testfarm.UpstreamBytes(f, d); got > 0 {
			t.Errorf("upstream sent %d bytes for a member without a token; want none", got)
		}

		ctx, cancel := context.WithCancel(t.Context())
		var attack sync.WaitGroup
		attack.Go(func() {
			for ctx.Err() == nil {
				_ = target.Send(ctx, transferpb.Transfer_Register_FullMethodName, q)
				time.Sleep(time.Millisecond)
			}
		})

		r := f.Nodes[1].Request(t.Context(), http.MethodGet, testfarm.SecretRepo+"/blobs/"+d.String(),
			testfarm.BearerOf(t, f, "alice", testfarm.SecretRepo)...)
		if "sha256:"+r.Sum != d.String() {
			t.Errorf("GET as alice = %d, %d bytes, %v; want the blob", r.Status, r.Size, r.Err)
		}

		cancel()
		attack.Wait()
	})
}

// A node must ignore a compromised peer's claim that an upstream blob belongs to a hosted repository. Otherwise, the
// node would serve the blob from that repository whenever the catalog has no quorum (P12).
func TestRPCCannotAddBlobToHostedRepository(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		server := f.Nodes[0]
		owner := f.Nodes[1]
		compromised := f.Nodes[2]
		blobs := []oci.Digest{testfarm.PutOwnedBy(t, f, owner, 1, 1000), testfarm.PutOwnedBy(t, f, owner, 2, 2*mib)}

		owner.Stop()
		for _, d := range blobs {
			testfarm.PullAt(t, testfarm.AppRepo, d, server)
		}
		owner.Start()
		f.Settle()

		for _, d := range blobs {
			q := registration(compromised, d)
			q.Upstream = "farm.internal"
			q.Repository = "team/app"
			q.Lost = []string{server.ID()} // make the owner fetch the blob instead of redirecting to the server
			register(t.Context(), t, owner.DialAs(compromised.Steal()), q)
		}
		f.Eventually("both blobs to be stored", func() bool { return owner.MustStatus().Store.Bytes >= 2*mib+1000 })

		server.Stop()
		for _, d := range blobs {
			got := testfarm.StatusOf(t, owner, http.MethodGet, "farm.internal/team/app/blobs/"+d.String())
			if got != http.StatusServiceUnavailable {
				t.Errorf("GET %s from the hosted repository = %d; want 503", d, got)
			}
		}
	})
}

// A node closes a peer connection that sends malformed data, and continues to serve other connections.
func TestRPCServerClosesConnectionOnMalformedData(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
		f, server, agent, target := startWithAttacker(t)

		for name, text := range map[string][]byte{
			"random bytes":               testfarm.RandomBytes(1, 64<<10),
			"random bytes after preface": append([]byte(preface), testfarm.RandomBytes(2, 64<<10)...),
			"oversized frame":            append([]byte(preface), 0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1),
		} {
			conn, err := agent.Steal().DialTLS(t.Context(), target.Address, attacker.ProtocolGRPC)
			if err != nil {
				t.Fatal(err)
			}

			_ = conn.SetDeadline(time.Now().Add(3 * time.Minute))
			_, _ = conn.Write(text) // the server may close the connection during the write
			if _, err := io.Copy(io.Discard, conn); testfarm.IsTimeout(err) {
				t.Errorf("%s: connection is still open after 3m; want it closed", name)
			}
			_ = conn.Close()
		}

		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, server, 1, mib), agent)
	})
}

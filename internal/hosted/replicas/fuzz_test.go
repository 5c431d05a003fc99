package replicas

import (
	"context"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// FuzzCallsOfAMember has an ordinary member make every call with any message. A hosted blob that a repository links
// stays, with the note that this node knows, and the member brings no more blobs than its quota allows.
func FuzzCallsOfAMember(f *testing.F) {
	farm := newFarm(f, 1, func(c *Config) { c.MaxUnlinked = mebi }, func(_ string, c *blobstore.Config) { c.MaxHosted = 8 * mebi })
	farm.open("mallory", tempDir(f))
	farm.distrust("mallory")
	n, raw := farm.nodes[0], data(1, 1000)
	d := oci.FromBytes(oci.SHA256, raw)
	if err := n.store.Put(f.Context(), d, raw, blobstore.Origin{Hosted: true, MediaType: "m", Note: []byte("true")}); err != nil {
		f.Fatal(err)
	}
	item := &copiespb.AddNotesRequest_Item{Digest: d.String(), Note: []byte("forged")}
	for _, m := range []proto.Message{
		&copiespb.OfferRequest{Digests: []string{d.String(), "sha256:x"}},
		&copiespb.AddNotesRequest{Items: []*copiespb.AddNotesRequest_Item{item, item, {}}},
		&copiespb.CompareRequest{Node: "mallory", Digests: []string{d.String()}},
		&copiespb.CollectRequest{Unlinked: []string{d.String()}},
		&copiespb.StoreRequest{
			Head: &copiespb.StoreRequest_Head{Digest: d.String(), Size: 1 << 60, Note: []byte("forged")},
			End:  &copiespb.StoreRequest_End{Digest: d.String(), Size: -1}, Data: raw,
		},
		&copiespb.StoreRequest{Head: &copiespb.StoreRequest_Head{Size: -1, Algorithm: "sha512"}, End: &copiespb.StoreRequest_End{Digest: d.String()}},
	} {
		message, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(message)
	}
	client := farm.attacker(n.id)
	f.Fuzz(func(t *testing.T, message []byte) {
		call(t, message, &copiespb.OfferRequest{}, client.Offer)
		call(t, message, &copiespb.AddNotesRequest{}, client.AddNotes)
		call(t, message, &copiespb.CompareRequest{}, client.Compare)
		call(t, message, &copiespb.CollectRequest{}, client.Collect)
		var m copiespb.StoreRequest
		if stream, err := client.Store(t.Context()); err == nil && proto.Unmarshal(message, &m) == nil {
			_ = stream.Send(&copiespb.StoreRequest{Head: m.GetHead()})
			_ = stream.Send(&copiespb.StoreRequest{Data: m.GetData()})
			_ = stream.Send(&copiespb.StoreRequest{End: m.GetEnd()})
			_, _ = stream.CloseAndRecv()
		}
		if !n.has(d) || string(n.store.Note(d)) != "true" {
			t.Errorf("the hosted blob is there: %v, with the note %q; want both unchanged", n.has(d), n.store.Note(d))
		}
		if got := n.store.Usage().HostedBytes; got > 3*mebi {
			t.Errorf("%d bytes are hosted; want the quota not exceeded", got)
		}
	})
}

// call sends message to a node as a request of the type of q, if it is one.
func call[Q proto.Message, R any](t *testing.T, message []byte, q Q, send func(context.Context, Q, ...grpc.CallOption) (R, error)) {
	if proto.Unmarshal(message, q) == nil {
		_, _ = send(t.Context(), q)
	}
}

// FuzzAnswersOfAMember has an ordinary member answer every call with any message. It speaks for no other node, and confirms
// only blobs that it was asked about.
func FuzzAnswersOfAMember(f *testing.F) {
	farm := newFarm(f, 1, nil, nil)
	var p parrot
	farm.open("mallory", tempDir(f)).serve(func(s *grpc.Server) { copiespb.RegisterCopiesServer(s, &p) })
	farm.distrust("mallory")
	n, to := farm.nodes[0], member.Member{ID: "mallory", PeerAddr: "mallory"}
	d, other := farm.put(data(1, 1000), n), oci.FromBytes(oci.SHA256, nil).String()
	l, _ := n.repairer.updateLayout()
	share := &peerShare{node: to}
	for at := range l.partitions {
		share.shared = append(share.shared, at)
	}
	for _, m := range []proto.Message{
		&copiespb.OfferReply{Have: []string{d.String(), other, "x"}},
		&copiespb.AddNotesReply{Absent: []string{other}},
		&copiespb.CompareReply{RingHash: l.ringHash(), Shared: &copiespb.CompareRequest_Summary{Count: 1}, Have: []string{other}},
		&copiespb.StoreReply{Status: copiespb.StoreReply_STATUS_STORED},
		&copiespb.CollectReply{Blobs: -1},
		&copiespb.ListNotesReply{Items: []*copiespb.ListNotesReply_Item{{Digest: d.String(), Note: []byte("1"), Claims: map[string][]byte{"n1": []byte("2")}}}},
	} {
		message, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(message)
	}
	f.Fuzz(func(t *testing.T, message []byte) {
		p.message.Store(&message)
		have, _ := n.peers.offer(t.Context(), to, []oci.Digest{d})
		if delete(have, d); len(have) > 0 {
			t.Errorf("offer = %v; want only %s", have, d)
		}
		if found, err := n.peers.compare(t.Context(), l, share, nil); err == nil {
			if delete(found.missing, d); len(found.missing) > 0 {
				t.Errorf("compare = %v; want only %s missing", found.missing, d)
			}
		}
		notes, _, _ := n.ManifestNotes(t.Context())
		for _, note := range notes {
			if note.Node != "mallory" {
				t.Errorf("mallory vouches for %q as %q", note.Note, note.Node)
			}
		}
		_, _ = n.peers.send(t.Context(), to, d, nil)
		_ = n.peers.addNote(t.Context(), to, d, []byte("note"))
		_, _ = n.collectOn(t.Context(), to, true, nil)
		if !n.has(d) {
			t.Error("the node has given up its copy")
		}
	})
}

// A parrot answers every call with the same message, if that is a reply to the call.
type parrot struct {
	copiespb.UnimplementedCopiesServer
	message atomic.Pointer[[]byte]
}

// answer decodes the parrot's message into reply.
func answer[R proto.Message](p *parrot, reply R) (R, error) {
	return reply, proto.Unmarshal(*p.message.Load(), reply)
}

func (p *parrot) Offer(context.Context, *copiespb.OfferRequest) (*copiespb.OfferReply, error) {
	return answer(p, &copiespb.OfferReply{})
}

func (p *parrot) AddNotes(context.Context, *copiespb.AddNotesRequest) (*copiespb.AddNotesReply, error) {
	return answer(p, &copiespb.AddNotesReply{})
}

func (p *parrot) Compare(context.Context, *copiespb.CompareRequest) (*copiespb.CompareReply, error) {
	return answer(p, &copiespb.CompareReply{})
}

func (p *parrot) Collect(context.Context, *copiespb.CollectRequest) (*copiespb.CollectReply, error) {
	return answer(p, &copiespb.CollectReply{})
}

func (p *parrot) Store(s grpc.ClientStreamingServer[copiespb.StoreRequest, copiespb.StoreReply]) error {
	reply, err := answer(p, &copiespb.StoreReply{})
	if err != nil {
		return err
	}
	return s.SendAndClose(reply)
}

func (p *parrot) ListNotes(_ *copiespb.ListNotesRequest, s grpc.ServerStreamingServer[copiespb.ListNotesReply]) error {
	reply, err := answer(p, &copiespb.ListNotesReply{})
	if err != nil {
		return err
	}
	return s.Send(reply)
}

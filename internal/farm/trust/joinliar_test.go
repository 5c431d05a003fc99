package trust

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"testing"

	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A liar is a join server with the certificate of a member, perhaps a revoked one. It answers requests as it likes.
type liar struct {
	t      *testing.T
	member *Trust
	answer func(*trustpb.Request) *trustpb.Reply
	seen   []*trustpb.Request
}

// dial connects to the liar.
func (l *liar) dial(ctx context.Context) (net.Conn, error) {
	listener := bufconn.Listen(1 << 16)
	go func() {
		raw, err := listener.Accept()
		if err != nil {
			return
		}
		defer func() { _ = raw.Close() }()
		pair := l.member.own.Load().pair
		pair.Certificate = [][]byte{pair.Certificate[0], l.member.State().Root}
		conn := tls.Server(raw, &tls.Config{Certificates: []tls.Certificate{pair}, NextProtos: []string{ProtocolJoin}})
		req := new(trustpb.Request)
		if readMessage(conn, req) != nil {
			return
		}
		l.seen = append(l.seen, req)
		_ = writeMessage(conn, l.answer(req))
	}()
	return listener.DialContext(ctx)
}

func TestAJoinServerNeedNotBeTrusted(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "stolen")
		a, stolen := all[0], all[1]
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		other := newFounder(t, Config{Node: "other"})
		relayed := new(trustpb.Reply)
		mustSign := func(s *signer, req *trustpb.Request, cas pki.CAList) *trustpb.Reply {
			reply, err := s.signReply(req, decision{refusal: ErrRevoked}, cas)
			if err != nil {
				t.Fatal(err)
			}
			return reply
		}
		for name, answer := range map[string]func(*trustpb.Request) *trustpb.Reply{
			"no-signature":    func(*trustpb.Request) *trustpb.Reply { return &trustpb.Reply{Status: trustpb.Status_STATUS_REVOKED} },
			"no-answer":       func(*trustpb.Request) *trustpb.Reply { return &trustpb.Reply{Status: trustpb.Status_STATUS_BUSY} },
			"of-another-farm": func(req *trustpb.Request) *trustpb.Reply { return mustSign(other.ca.get(), req, other.State().CAList) },
			"with-another-CA": func(req *trustpb.Request) *trustpb.Reply { return mustSign(other.ca.get(), req, a.State().CAList) },
			"to-another-one": func(*trustpb.Request) *trustpb.Reply {
				return mustSign(a.ca.get(), &trustpb.Request{}, a.State().CAList)
			},
			"relayed": func(req *trustpb.Request) *trustpb.Reply {
				relayed, _ = a.issuer.forward(t.Context(), req, "")
				return &trustpb.Reply{Status: trustpb.Status_STATUS_REVOKED}
			},
		} {
			l := &liar{t: t, member: stolen.Trust, answer: answer}
			n := farm.open(name)
			n.enrollment.client.dial = func(ctx context.Context, address string) (net.Conn, error) {
				if address == "stolen" {
					return l.dial(ctx)
				}
				return farm.dial(ctx, address)
			}
			token := farm.token(a, 2)
			if err := n.Join(t.Context(), token, []string{"stolen", "a"}); err != nil {
				t.Errorf("Join() after a false answer, %s = %v; want another address to be tried", name, err)
			}
			if len(l.seen) != 1 {
				t.Fatalf("%s: the liar has read %d requests; want 1", name, len(l.seen))
			}
			raw, err := proto.Marshal(l.seen[0])
			if err != nil || bytes.Contains(raw, token.secret[:]) {
				t.Errorf("%s: the request has the token's secret, or %v", name, err)
			}
			// The liar joins with what it has seen, and its own key.
			thief := farm.open("thief")
			csr, err := thief.request()
			if err != nil {
				t.Fatal(err)
			}
			stolenRequest := joinRequest(token, csr)
			stolenRequest.GetJoin().Mac = l.seen[0].GetJoin().GetMac()
			if _, err := a.issuer.forward(t.Context(), stolenRequest, ""); !errors.Is(err, ErrBadToken) {
				t.Errorf("%s: a request with the MAC of another one = %v; want %v", name, err, ErrBadToken)
			}
		}
		// A revoked node that forwards a request reads the reply, but not the gossip key in it.
		key, err := stolen.readKey()
		if err != nil {
			t.Fatal(err)
		}
		result := new(trustpb.Result)
		if err := proto.Unmarshal(relayed.GetResult().GetContent(), result); err != nil || len(result.GetState()) == 0 {
			t.Fatalf("the relayed reply has no state, or %v", err)
		}
		if _, err := pki.OpenFor(key, statePurpose, result.GetState()); err == nil || bytes.Contains(result.GetState(), a.GossipKeys()[0]) {
			t.Errorf("OpenFor() of the state by the node that has forwarded it = %v; want an error", err)
		}
	})
}

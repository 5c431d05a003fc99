package trust

import (
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// The stolen member is in the `join` of a new host, and so reads its ID. SetTrusted cannot tell who has that ID afterwards.
func TestAMemberThatTakesTheIDOfANewNodeIsNoticedAndGetsNoTrustFromItsToken(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		stolen, token := farm.open("stolen"), farm.token(a, 10)
		if err := errors.Join(a.SetTrustedPlaces(t.Context(), 0), stolen.Join(t.Context(), token, []string{"a"})); err != nil {
			t.Fatal(err)
		}
		honest := farm.open("new-3fa9c012")
		delete(farm.nodes, honest.id) // the thief gets another directory
		thief := farm.open(honest.id)
		l := &liar{t: t, member: stolen.Trust, answer: func(req *trustpb.Request) *trustpb.Reply {
			if r, err := pki.ParseNodeRequest(req.GetJoin().GetCsr()); err == nil && r.Node() == thief.id {
				_ = thief.Join(t.Context(), token, []string{"a"})
			}
			return &trustpb.Reply{Status: trustpb.Status_STATUS_BUSY}
		}}
		honest.enrollment.client.dial = func(ctx context.Context, address string) (net.Conn, error) {
			if address == "stolen" {
				return l.dial(ctx)
			}
			return farm.dial(ctx, address)
		}
		meant, _, err := a.CreateToken(t.Context(), time.Hour, 1, true)
		if err != nil {
			t.Fatal(err)
		}
		if err := honest.Join(t.Context(), meant, []string{"stolen", "a"}); !errors.Is(err, ErrIDTaken) || honest.IsMember() {
			t.Errorf("Join() of the new node = %v; want %v, which warns the operator", err, ErrIDTaken)
		}
		if !thief.IsMember() || a.IsTrusted(thief.id) {
			t.Errorf("the thief: IsMember() = %t, IsTrusted() = %t; want an ordinary member", thief.IsMember(), a.IsTrusted(thief.id))
		}
	})
}

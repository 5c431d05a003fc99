package trust

import (
	"crypto/tls"
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"

	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/trust/pki"
)

// recordedJoin lets a new node join with a token, and returns the request as a join server has seen it.
func (f *virtualFarm) recordedJoin(id string, token Token) (*Trust, *trustpb.Request) {
	f.t.Helper()
	n, err := f.joinAs(id, token)
	if err != nil {
		f.t.Fatal(err)
	}
	csr, err := n.request()
	if err != nil {
		f.t.Fatal(err)
	}
	return n, joinRequest(token, csr)
}

func TestARepeatedRequestGivesARevokedNodeNoUsableCertificate(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "stolen")
		a, stolen := all[0], all[1]
		honest, join := farm.recordedJoin("honest", farm.token(a, 1))
		renewal, renewalErr := honest.renewRequest()
		key, keyErr := stolen.readKey()
		_, err := a.Revoke(t.Context(), "stolen")
		if err := errors.Join(renewalErr, keyErr, err); err != nil {
			t.Fatal(err)
		}
		for name, req := range map[string]*trustpb.Request{"join": join, "renewal": renewal} {
			reply, _, err := stolen.enrollment.client.exchange(t.Context(), "a", stolen.State().anchor(), req)
			result := new(trustpb.Result)
			if err := errors.Join(err, proto.Unmarshal(reply.GetResult().GetContent(), result), statusError(result.GetStatus())); err != nil {
				t.Fatalf("the repeated %s = %v; want a certificate for the honest node", name, err)
			}
			if _, err := pki.OpenFor(key, statePurpose, result.GetState()); err == nil {
				t.Errorf("the revoked node decrypts the State in the reply to the %s", name)
			}
			thief := newMember(t, a.Trust, Config{Node: "thief"})
			own := *thief.own.Load()
			own.pair = tls.Certificate{Certificate: [][]byte{result.GetCertificate()}, PrivateKey: key, Leaf: own.pair.Leaf}
			thief.own.Store(&own)
			if c := connect(t, thief, a.Trust, "a"); c.acceptedError == nil {
				t.Errorf("Server() accepts the certificate of the %s with another key, as %s", name, c.acceptedID)
			}
		}
	})
}

package trust

import (
	"bytes"
	"reflect"
	"testing"
	"time"

	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// FuzzRequest checks that a request to the join server, which anybody can send, is refused or survives a round trip.
func FuzzRequest(f *testing.F) {
	for _, req := range []*trustpb.Request{
		joinRequest(newToken(anchor{}), []byte("request")),
		{Kind: &trustpb.Request_Renew_{Renew: &trustpb.Request_Renew{Csr: make([]byte, pki.MaxNodeRequest)}}},
		{Kind: &trustpb.Request_Registry_{Registry: &trustpb.Request_Registry{Csr: []byte("request")}}},
		{},
	} {
		var b bytes.Buffer
		if err := writeMessage(&b, req); err != nil {
			f.Fatal(err)
		}
		f.Add(b.Bytes())
	}
	f.Add([]byte{0xff, 0xff, 0xff, 0xff, 0})
	f.Fuzz(func(t *testing.T, raw []byte) {
		var req trustpb.Request
		if err := readMessage(bytes.NewReader(raw), &req); err != nil || checkRequest(&req) != nil {
			return
		}
		var b bytes.Buffer
		if err := writeMessage(&b, &req); err != nil {
			t.Fatalf("writeMessage() of a request that was read = %v", err)
		}
		var again trustpb.Request
		if err := readMessage(&b, &again); err != nil || !proto.Equal(&req, &again) {
			t.Errorf("readMessage() again = %v, %v; want %v", &again, err, &req)
		}
	})
}

// FuzzRecords checks that a record of the catalog is refused or can be used without loss.
func FuzzRecords(f *testing.F) {
	now := time.Now().UnixNano()
	for _, m := range []proto.Message{
		&trustpb.FarmRecord{
			Epoch: 7, Revoked: []*trustpb.Revocation{{Node: "a", At: now}, {Node: "b", At: now, Readmitted: true}},
			Cas: &trustpb.CAList{Root: []byte("r"), Number: 2, Certificates: [][]byte{[]byte("c")}}, SealedCa: []byte("k"),
			Rotation: &trustpb.Rotation{Requested: 2, Started: 1}, Trusted: []string{"a"}, TrustedPlaces: 4,
		},
		&trustpb.TokenRecord{Proof: make([]byte, 32), Uses: 3, Used: 1, LastNode: "a", LastKey: make([]byte, 32)},
		&trustpb.NodeRecord{KeySha256: make([]byte, 32), Joined: now},
		&trustpb.NodeKeys{Nodes: []*trustpb.NodeKeys_Node{{Id: "a", KeySha256: make([]byte, 32)}}},
		&trustpb.FarmState{Epoch: 1, GossipKeys: [][]byte{make([]byte, 32)}, Revoked: []*trustpb.Revocation{{Node: "a"}}, Trusted: []string{"b"}},
	} {
		raw, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		if r, err := parseRecord(raw, checkFarmRecord); err == nil {
			var s, again State
			s.setRevocations(r.GetRevoked())
			again.setRevocations(s.revocations())
			for id, revocation := range s.Revoked {
				if again.Revoked[id] != revocation || !revokes(r, id) {
					t.Errorf("the revocation of %q, %v, is lost", id, revocation)
				}
			}
			for id := range s.Readmitted {
				if _, ok := again.Readmitted[id]; !ok && !revokes(r, id) {
					t.Errorf("the readmission of %q is lost", id)
				}
			}
		}
		if r, err := parseRecord(raw, checkTokenRecord); err == nil && (r.GetUsed() > r.GetUses() || tokenInfo("x", r).Uses < 1) {
			t.Errorf("a token for %d nodes was used by %d", r.GetUses(), r.GetUsed())
		}
		_, _ = parseRecord(raw, checkNodeRecord)
		_, _ = parseRecord(raw, checkNodeKeys)
		_, _ = parseGossipKeys(raw)
		var state trustpb.FarmState
		if proto.Unmarshal(raw, &state) != nil {
			return
		}
		if s, err := stateFromProto(&state, pki.CAList{}); err == nil {
			if again, err := stateFromProto(s.toProto(), pki.CAList{}); err != nil || again.Epoch != s.Epoch || len(again.Revoked) != len(s.Revoked) {
				t.Errorf("stateFromProto() again = %+v, %v; want %+v", again, err, s)
			}
		}
	})
}

// FuzzOpenReply checks that only the reply that the farm's CA has signed is accepted. Any member can send others.
func FuzzOpenReply(f *testing.F) {
	first := newFounder(f, Config{Node: "one"})
	req, cas := joinRequest(newToken(first.State().anchor()), []byte("request")), first.State().CAList
	accepted, err := first.ca.get().signReply(req, decision{certificate: []byte{1}}, cas)
	if err != nil {
		f.Fatal(err)
	}
	refused, err := first.ca.get().signReply(req, decision{refusal: ErrRevoked}, cas)
	if err != nil {
		f.Fatal(err)
	}
	for _, reply := range []*trustpb.Reply{accepted, refused, {Status: trustpb.Status_STATUS_REVOKED}, {Status: trustpb.Status_STATUS_OK}} {
		raw, err := proto.Marshal(reply)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		reply := new(trustpb.Reply)
		if proto.Unmarshal(raw, reply) != nil {
			return
		}
		_, _, err := openReply(reply, req, first.State().anchor(), nil)
		content := reply.GetResult().GetContent()
		if err == nil && !bytes.Equal(content, accepted.GetResult().GetContent()) {
			t.Error("openReply() accepts a reply that the farm has not signed")
		}
		if isFinal(err) && !bytes.Equal(content, refused.GetResult().GetContent()) {
			t.Errorf("openReply() = %v, which the farm has not signed", err)
		}
	})
}

// FuzzPutState checks that a State changes a node only if the farm's CA has signed it. Any member can send others.
func FuzzPutState(f *testing.F) {
	first := newFounder(f, Config{Node: "one"})
	attacker := newFounder(f, Config{Node: "attacker"})
	for _, from := range []*Trust{first, attacker} {
		signed, err := from.replica.signed()
		if err != nil {
			f.Fatal(err)
		}
		raw, err := proto.Marshal(signed)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}
	before := first.State()
	f.Fuzz(func(t *testing.T, raw []byte) {
		signed := new(trustpb.Signed)
		if proto.Unmarshal(raw, signed) != nil {
			return
		}
		_ = first.replica.applySigned(t.Context(), signed, "attacker")
		if !reflect.DeepEqual(first.State(), before) {
			t.Errorf("a State that the farm has not signed is in effect: %+v", first.State())
		}
	})
}

// A callerID is the identity that the transport has proven for a call.
type callerID string

func (callerID) AuthType() string  { return "test" }
func (id callerID) PeerID() string { return string(id) }

// FuzzCallsOfAMember sends any message in every call from an ordinary member to a voter. The member gets no key of the CA, and the
// trust state stays as it is.
func FuzzCallsOfAMember(f *testing.F) {
	for _, m := range []proto.Message{
		joinRequest(newToken(anchor{}), []byte("request")), &trustpb.GetStateRequest{AtLeast: 1 << 62},
		&trustpb.GetSealKeyRequest{Certificate: []byte("certificate")},
	} {
		raw, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(raw)
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
			a := farm.start(1, "a")[0].Trust
			time.Sleep(time.Minute) // the new farm has written its state by then
			s := &service{creds: a.credentials, ca: a.ca, issuer: a.issuer, replica: a.replica, membership: a.replica.deps.Membership}
			ctx, before := peer.NewContext(t.Context(), &peer.Peer{AuthInfo: callerID("mallory")}), a.State()
			for _, m := range trustpb.Trust_ServiceDesc.Methods {
				_, err := m.Handler(s, ctx, func(q any) error { return proto.Unmarshal(raw, q.(proto.Message)) }, nil)
				if m.MethodName == "GetSealKey" && err == nil || !reflect.DeepEqual(a.State(), before) {
					t.Errorf("%s with %x has given the key away, or changed the trust state", m.MethodName, raw)
				}
			}
		})
	})
}

package trust

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/sha256"
	"errors"
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Purposes of signatures and of encryption, so that a message of one kind cannot be used as one of another.
const (
	resultPurpose  = "result"
	statePurpose   = "state"
	sealKeyPurpose = "seal key"
)

// sign returns a message with the signature of the farm's CA. cas is the list that has this CA.
func (s *signer) sign(purpose string, m proto.Message, cas pki.CAList) (*trustpb.Signed, error) {
	content, err := proto.Marshal(m)
	if err != nil {
		return nil, fmt.Errorf("encode a %s: %w", purpose, err)
	}
	signature, err := s.Sign(purpose, content)
	if err != nil {
		return nil, err
	}
	return &trustpb.Signed{Content: content, Signature: signature, Cas: caListToProto(cas)}, nil
}

// An anchor is a node's trust anchor: the data with which the node verifies the signed messages of a farm.
type anchor struct {
	farm pki.Fingerprint // of the root key
	// number is the lowest number of a list of CAs that the node accepts. The key of a CA on an older list may be stolen.
	number uint64
}

// anchor returns the anchor for messages of the farm that has this State.
func (s State) anchor() anchor { return anchor{s.Farm(), s.Number} }

// openSigned decodes a message into content and returns the list of CAs beside it. It fails with pki.ErrNotSigned unless
// a CA in the list has signed the message for that purpose, and the farm's root key has signed the list. It also fails
// when the list is older than a allows.
func openSigned(m *trustpb.Signed, purpose string, a anchor, content proto.Message) (pki.CAList, error) {
	cas := caListFromProto(m.GetCas())
	if err := cas.Verify(a.farm); err != nil {
		return cas, err
	}
	if cas.Number < a.number {
		return cas, fmt.Errorf("the %s is from an older list of CAs: %d, want at least %d", purpose, cas.Number, a.number)
	}
	if len(cas.CAs) > maxCAs || !cas.Signed(purpose, m.GetContent(), m.GetSignature()) {
		return cas, fmt.Errorf("the %s %w", purpose, pki.ErrNotSigned)
	}
	if err := proto.Unmarshal(m.GetContent(), content); err != nil {
		return cas, fmt.Errorf("the %s is damaged", purpose)
	}
	return cas, nil
}

// openState returns the State in a signed message. It fails with pki.ErrNotSigned when the farm has not signed it. It also
// fails when the message is damaged, and when its list of CAs is older than a allows.
func openState(m *trustpb.Signed, a anchor) (State, error) {
	content := new(trustpb.FarmState)
	cas, err := openSigned(m, statePurpose, a, content)
	if err != nil {
		return State{}, err
	}
	return stateFromProto(content, cas)
}

// caListToProto converts a list of CAs for other nodes and for the catalog. caListFromProto does the reverse.
func caListToProto(l pki.CAList) *trustpb.CAList {
	return &trustpb.CAList{Root: l.Root, Number: l.Number, Certificates: l.CAs, Signature: l.Signature}
}

// caListFromProto converts a list of CAs that another node or the catalog has sent. It checks nothing: see pki.CAList.Verify.
func caListFromProto(l *trustpb.CAList) pki.CAList {
	return pki.CAList{Root: l.GetRoot(), Number: l.GetNumber(), CAs: l.GetCertificates(), Signature: l.GetSignature()}
}

// A decision is the farm's answer to a request for a certificate.
type decision struct {
	refusal     error  // such as ErrBadToken; nil when the farm has issued the certificate
	certificate []byte // DER
	// state is the farm's State, for a node that joins or renews. to is the public key of this node, for which the State is
	// encrypted.
	state *trustpb.Signed
	to    *ecdsa.PublicKey
}

// signReply returns the signed reply to req with the farm's decision. It encrypts the farm's state, if d has one, for
// the key d.to. The signature also covers the hash of req, so forwarding members can neither change the reply nor use
// it for another request. cas is the list that has the signer's CA. signReply fails when encoding, encrypting or
// signing fails; a refusal in d is no error.
func (s *signer) signReply(req *trustpb.Request, d decision, cas pki.CAList) (*trustpb.Reply, error) {
	hash, err := requestHash(req)
	if err != nil {
		return nil, err
	}
	result := &trustpb.Result{RequestSha256: hash, Status: statusOf(d.refusal), Certificate: d.certificate}
	if d.state != nil {
		plain, err := proto.Marshal(d.state)
		if err != nil {
			return nil, fmt.Errorf("encode the farm's state: %w", err)
		}
		if result.State, err = pki.SealFor(d.to, statePurpose, plain); err != nil {
			return nil, err
		}
	}
	signed, err := s.sign(resultPurpose, result, cas)
	return &trustpb.Reply{Result: signed}, err
}

// openReply verifies the reply to req and returns its certificate in DER form. state is the farm's State, decrypted with
// key, or nil when the reply has none.
//
// openReply fails with the farm's signed refusal, such as ErrBadToken. It fails with errBusy, errStarting or errCannotSign
// when the reply has neither a signed approval nor a signed refusal. It also fails when the signature is not the farm's,
// the reply belongs to another request, or the State is unreadable.
func openReply(reply *trustpb.Reply, req *trustpb.Request, a anchor, key *ecdsa.PrivateKey) (certificate []byte, state *trustpb.Signed, err error) {
	if reply.GetResult() == nil {
		return nil, nil, undecidedError(reply.GetStatus())
	}
	result := new(trustpb.Result)
	if _, err := openSigned(reply.GetResult(), resultPurpose, a, result); err != nil {
		return nil, nil, err
	}
	hash, err := requestHash(req)
	if err != nil {
		return nil, nil, err
	}
	if !bytes.Equal(hash, result.GetRequestSha256()) {
		return nil, nil, errors.New("the reply is to another request")
	}
	if err := statusError(result.GetStatus()); err != nil {
		return nil, nil, err
	}
	if len(result.GetState()) == 0 {
		return result.GetCertificate(), nil, nil
	}
	if state, err = unsealState(key, result.GetState()); err != nil {
		return nil, nil, err
	}
	return result.GetCertificate(), state, nil
}

// unsealState decrypts a signed State with this node's key. It does not verify the signature. It fails when the bytes are damaged.
func unsealState(key *ecdsa.PrivateKey, sealed []byte) (*trustpb.Signed, error) {
	plain, err := pki.OpenFor(key, statePurpose, sealed)
	if err != nil {
		return nil, err
	}
	state := new(trustpb.Signed)
	if err := proto.Unmarshal(plain, state); err != nil {
		return nil, errors.New("the farm's state in the reply is damaged")
	}
	return state, nil
}

// refusalIn returns the farm's refusal in a reply, such as ErrBadToken, and nil when the farm has issued a certificate. It returns
// errBusy, errStarting or errCannotSign when the reply has no decision, and the error of openSigned for an invalid signature.
func refusalIn(reply *trustpb.Reply, a anchor) error {
	if reply.GetResult() == nil {
		return undecidedError(reply.GetStatus())
	}
	result := new(trustpb.Result)
	if _, err := openSigned(reply.GetResult(), resultPurpose, a, result); err != nil {
		return err
	}
	return statusError(result.GetStatus())
}

// requestHash returns the SHA-256 of a request.
func requestHash(req *trustpb.Request) ([]byte, error) {
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	if err != nil {
		return nil, fmt.Errorf("encode a request: %w", err)
	}
	sum := sha256.Sum256(raw)
	return sum[:], nil
}

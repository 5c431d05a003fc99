package trust

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// A State is what all members know of the farm's trust. The farm's CA signs it.
type State struct {
	// The valid CAs. In mode FromFiles they have no root key.
	pki.CAList

	// Epoch grows with each change. Each list of CAs has epochs of its own; see firstEpoch.
	Epoch uint64 `json:"epoch"`
	// GossipKeys have 32 bytes each. The first one encrypts, all of them decrypt.
	GossipKeys [][]byte `json:"gossip_keys,omitempty"`
	// Revoked has the revoked nodes by id.
	Revoked map[string]Revocation `json:"revoked,omitempty"`
	// Readmitted has nodes that were revoked and may join again. Their older certificates stay void.
	Readmitted map[string]Revocation `json:"readmitted,omitempty"`
	// Trusted has the ids of the nodes with the right to vote. In mode FromFiles Config.Trusted has them.
	Trusted []string `json:"trusted,omitempty"`
	// TrustedPlaces is how many of the next nodes that join become trusted.
	TrustedPlaces int `json:"trusted_places,omitempty"`
	// Distrusted has the ids of the nodes that an operator took the trust from: they do not get it back by joining again.
	Distrusted []string `json:"distrusted,omitempty"`
	// TrustChanges has the epoch in which a node last entered or left Distrusted, by id. It is nil in a State that v0.1.0 has signed.
	TrustChanges map[string]uint64 `json:"trust_changes,omitempty"`
	// NextCAs replaces CAList when all members have certificates of the first CA. It is empty unless the CA is being replaced.
	NextCAs pki.CAList `json:"next_cas,omitzero"`
	// Replaced is an epoch after the last replacement of the catalog, or 0. Members renew older certificates, which stores their keys.
	Replaced uint64 `json:"replaced,omitempty"`
	// Ended has the time of each node's last revocation that a later State has ended, by id. Only mode FromFiles uses it, and no
	// node sends it to others.
	Ended map[string]time.Time `json:"ended,omitempty"`
}

// A Revocation says when a node was revoked.
type Revocation struct {
	At    time.Time `json:"at"`
	Epoch uint64    `json:"epoch"` // of the first State that has the revocation
}

// epochsPerList is how many epochs a list of CAs has. Whoever has stolen the key of a CA can sign a State with the highest
// one, which blocks all later ones. The next list of CAs then has higher epochs, which this CA cannot use.
const epochsPerList = 1_000_000_000

// firstEpoch returns the first epoch of the list of CAs with that number. The first list has number 1. In mode FromFiles
// the number is 0, and epochs also begin with 1.
func firstEpoch(number uint64) uint64 { return (max(number, 1)-1)*epochsPerList + 1 }

// checkEpoch returns an error unless the epoch is one of the list of CAs with that number.
func checkEpoch(epoch, number uint64) error {
	if epoch < firstEpoch(number) || epoch >= firstEpoch(max(number, 1)+1) {
		return fmt.Errorf("epoch %d does not belong to list %d of CAs", epoch, number)
	}
	return nil
}

// Limits of a State.
const (
	maxCAs        = 8
	maxGossipKeys = 8
	maxRevoked    = 1 << 16
	gossipKeyLen  = 32 // bytes
)

// newGossipKey returns a random gossip key.
func newGossipKey() []byte {
	key := make([]byte, gossipKeyLen)
	_, _ = rand.Read(key) // never fails
	return key
}

// clone returns a deep copy.
func (s State) clone() State {
	s.CAList, s.GossipKeys = s.CAList.Clone(), cloneAll(s.GossipKeys)
	s.Revoked, s.Readmitted, s.TrustChanges = maps.Clone(s.Revoked), maps.Clone(s.Readmitted), maps.Clone(s.TrustChanges)
	s.Trusted, s.Distrusted, s.NextCAs = slices.Clone(s.Trusted), slices.Clone(s.Distrusted), s.NextCAs.Clone()
	s.Ended = maps.Clone(s.Ended)
	return s
}

// cloneAll returns a deep copy of a list, and nil for an empty one.
func cloneAll(list [][]byte) [][]byte {
	var all [][]byte
	for _, b := range list {
		all = append(all, bytes.Clone(b))
	}
	return all
}

// contains reports whether list has an element with the same bytes as b.
func contains(list [][]byte, b []byte) bool {
	return slices.ContainsFunc(list, func(other []byte) bool { return bytes.Equal(other, b) })
}

// LastRevocation returns the epoch in which a node was last revoked or removed, also if it was readmitted since. It returns 0 when the State
// has no such node.
func (s State) LastRevocation() (epoch uint64) {
	for _, r := range s.revocations() {
		epoch = max(epoch, r.GetEpoch())
	}
	return epoch
}

// voids reports whether the node was readmitted or removed, and its certificate c is from before its revocation or removal.
func (s State) voids(node string, c *x509.Certificate) bool {
	r, ok := s.Readmitted[node]
	return ok && pki.EpochOf(c) < r.Epoch
}

// missesDistrust reports whether s has missed that a node lost its trust: s trusts the node, but its certificate c is from a later
// epoch and marks an ordinary member. Another host may have taken the ID since.
func (s State) missesDistrust(node string, c *x509.Certificate) bool {
	return pki.IsOrdinary(c) && pki.EpochOf(c) > s.Epoch && slices.Contains(s.Trusted, node)
}

// A checkedState is a State that has passed State.check, with a pool of its CAs. It never changes.
type checkedState struct {
	State
	pool *x509.CertPool // the CAs
	// signed is the State as another node has sent it, for other members. It is nil when this node has read the State from the
	// catalog, directly after a join, and in mode FromFiles.
	signed *trustpb.Signed
}

// A storedState is the content of stateFile.
type storedState struct {
	State
	// Signed is checkedState.signed. After a loss of the voters, only members may still have the latest State.
	Signed *trustpb.Signed `json:"signed,omitempty"`
}

// issuerOf returns the CA that has issued a certificate, in DER form, or nil when none of the valid ones has.
func (s State) issuerOf(c *x509.Certificate) []byte {
	for _, der := range s.CAs {
		if ca, err := x509.ParseCertificate(der); err == nil && c.CheckSignatureFrom(ca) == nil {
			return der
		}
	}
	return nil
}

// issues reports whether the farm's present CA, the first one in s.CAs, has signed c.
func (s State) issues(c *x509.Certificate) bool {
	issuer := s.issuerOf(c)
	return issuer != nil && bytes.Equal(issuer, s.CAs[0])
}

// check validates a State and returns a copy of it with the pool of its CAs. It fails when there are too many CAs or
// revoked nodes, when a CA or a gossip key is invalid, and when the epoch does not belong to the list of CAs.
func (s State) check() (*checkedState, error) {
	if len(s.CAs) > maxCAs || len(s.Revoked)+len(s.Readmitted) > maxRevoked {
		return nil, fmt.Errorf("%d CAs and %d revoked nodes: want at most %d and %d", len(s.CAs), len(s.Revoked)+len(s.Readmitted), maxCAs, maxRevoked)
	}
	c := &checkedState{State: s.clone(), pool: x509.NewCertPool()}
	for _, der := range s.CAs {
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fmt.Errorf("read a CA: %w", err)
		}
		if !cert.IsCA {
			return nil, fmt.Errorf("%q is not a CA", cert.Subject)
		}
		c.pool.AddCert(cert)
	}
	if len(s.GossipKeys) > 0 {
		if err := checkGossipKeys(s.GossipKeys); err != nil {
			return nil, err
		}
	}
	if s.Number == 0 { // no farm, or mode FromFiles
		return c, nil
	}
	return c, checkEpoch(s.Epoch, s.Number)
}

// checkGossipKeys returns an error unless there are 1 to maxGossipKeys keys of the right length.
func checkGossipKeys(keys [][]byte) error {
	if len(keys) == 0 || len(keys) > maxGossipKeys {
		return fmt.Errorf("%d gossip keys: want 1 to %d", len(keys), maxGossipKeys)
	}
	if slices.ContainsFunc(keys, func(k []byte) bool { return len(k) != gossipKeyLen }) {
		return fmt.Errorf("a gossip key does not have %d bytes", gossipKeyLen)
	}
	return nil
}

// toProto converts a State for other nodes. The list of CAs is not part of the result.
func (s State) toProto() *trustpb.FarmState {
	f := &trustpb.FarmState{
		Epoch: s.Epoch, GossipKeys: s.GossipKeys, Revoked: s.revocations(), Trusted: s.Trusted, TrustedPlaces: uint32(s.TrustedPlaces),
		Distrusted: s.Distrusted, Replaced: s.Replaced, TrustChanges: &trustpb.TrustChanges{Epochs: s.TrustChanges},
	}
	if s.NextCAs.Number > 0 {
		f.NextCas = caListToProto(s.NextCAs)
	}
	return f
}

// stateFromProto converts the farm's state f, received from another node, to a State. cas becomes the current list of
// CAs; stateFromProto verifies neither cas nor the gossip keys. It fails when f has no epoch or the ID of a revoked
// node is invalid. It also fails when f announces a future list of CAs that the farm's root key has not signed.
func stateFromProto(f *trustpb.FarmState, cas pki.CAList) (State, error) {
	if f.GetEpoch() == 0 {
		return State{}, errors.New("a state without an epoch")
	}
	for _, r := range f.GetRevoked() {
		if err := pki.CheckName(r.GetNode()); err != nil {
			return State{}, fmt.Errorf("revoked node: %w", err)
		}
	}
	s := State{
		CAList: cas, Epoch: f.GetEpoch(), GossipKeys: f.GetGossipKeys(), Trusted: f.GetTrusted(), TrustedPlaces: int(f.GetTrustedPlaces()),
		Distrusted: f.GetDistrusted(), NextCAs: caListFromProto(f.GetNextCas()), Replaced: min(f.GetReplaced(), f.GetEpoch()),
	}
	if f.GetTrustChanges() != nil {
		s.TrustChanges = trustChangesFromProto(f.GetTrustChanges())
	}
	if f.GetNextCas() != nil {
		if err := s.NextCAs.Verify(cas.Farm()); err != nil {
			return State{}, fmt.Errorf("next list: %w", err)
		}
	}
	s.setRevocations(f.GetRevoked())
	return s, nil
}

// trustChangesFromProto returns a copy of the epochs in c, which may be nil. The result is never nil.
func trustChangesFromProto(c *trustpb.TrustChanges) map[string]uint64 {
	epochs := make(map[string]uint64)
	maps.Copy(epochs, c.GetEpochs())
	return epochs
}

// setRevocations replaces s.Revoked and s.Readmitted by the nodes in list, which revocations has made.
func (s *State) setRevocations(list []*trustpb.Revocation) {
	s.Revoked, s.Readmitted = make(map[string]Revocation), make(map[string]Revocation)
	for _, r := range list {
		revocation := Revocation{At: time.Unix(0, r.GetAt()).UTC(), Epoch: r.GetEpoch()}
		if r.GetReadmitted() {
			s.Readmitted[r.GetNode()] = revocation
		} else {
			s.Revoked[r.GetNode()] = revocation
		}
	}
}

// revocations returns the revoked and the readmitted nodes as one list, the earliest revocation first, for the catalog
// and other nodes. setRevocations does the reverse.
func (s State) revocations() []*trustpb.Revocation {
	list := make([]*trustpb.Revocation, 0, len(s.Revoked)+len(s.Readmitted))
	for node, r := range s.Revoked {
		list = append(list, &trustpb.Revocation{Node: node, At: r.At.UnixNano(), Epoch: r.Epoch})
	}
	for node, r := range s.Readmitted {
		if _, ok := s.Revoked[node]; !ok {
			list = append(list, &trustpb.Revocation{Node: node, At: r.At.UnixNano(), Epoch: r.Epoch, Readmitted: true})
		}
	}
	slices.SortFunc(list, func(x, y *trustpb.Revocation) int {
		return cmp.Or(cmp.Compare(x.GetAt(), y.GetAt()), cmp.Compare(x.GetNode(), y.GetNode()))
	})
	return list
}

package trust

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	"google.golang.org/protobuf/proto"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// An entry identifies a revoked agent or a revoked token. Revoking a token also revokes every certificate obtained with
// it.
type entry struct{ node, token string }

// finishingPrefix distinguishes the entry that finishes a token rotation from a token ID, which has no spaces.
const finishingPrefix = "finish "

// finishingEntry returns the entry with which the given CA retires its predecessor.
func finishingEntry(farm string) entry { return entry{token: finishingPrefix + farm} }

func (e entry) isFinishing() bool { return strings.HasPrefix(e.token, finishingPrefix) }

func (e entry) isSignedBy(ca *x509.Certificate, signature []byte) bool {
	key, _ := ca.PublicKey.(*ecdsa.PublicKey) // the fingerprint check guarantees the type
	return ecdsa.VerifyASN1(key, e.digest(), signature)
}

// digest returns the hash that the CA signs to revoke e. The fixed prefix ensures that a revocation signature can never
// be used as a certificate signature, or vice versa.
func (e entry) digest() []byte {
	sum := sha256.Sum256(fmt.Appendf(nil, "pullonce/1 revocation %q %q", e.node, e.token))
	return sum[:]
}

func (i *issuer) sign(e entry) (*trustpb.Revocations, error) {
	signature, err := ecdsa.SignASN1(rand.Reader, i.key, e.digest())
	return &trustpb.Revocations{
		Entries: []*trustpb.Revocation{{Node: e.node, Token: e.token, Signature: signature}},
	}, err
}

// errForeignRevocations means that a revocation is not signed by this farm's CA.
var errForeignRevocations = errors.New("the revocation list belongs to another farm")

// revocations is a grow-only set. The zero value is empty.
type revocations struct {
	mu         sync.RWMutex
	signatures map[entry][]byte
	hash       uint64 // independent of the order of additions; 0 for the empty set
	// former holds the entries from before the node's CA changed. The node enforces them until it restarts, because the
	// new CA's list may be incomplete.
	former map[entry][]byte
}

// add merges list into r and reports whether r grew. If any new entry is not signed by ca, add returns an error and
// leaves r unchanged.
func (r *revocations) add(ca *x509.Certificate, list *trustpb.Revocations) (grown bool, err error) {
	added := map[entry][]byte{}
	for _, signed := range list.GetEntries() {
		e := entry{signed.Node, signed.Token}
		if r.isSigned(e) {
			continue
		}
		if !e.isSignedBy(ca, signed.Signature) {
			return false, errForeignRevocations
		}
		added[e] = signed.Signature
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	if r.signatures == nil {
		r.signatures = map[entry][]byte{}
	}
	for e, signature := range added {
		if r.signatures[e] == nil {
			r.signatures[e] = signature
			r.hash ^= binary.BigEndian.Uint64(e.digest())
		}
	}

	return len(added) > 0, nil
}

// changeCA replaces r with list, which must be signed by the CA of the given credentials. It lifts no revocation: a
// server signs its entries again, because the sender of the list may not have received all of them.
func (r *revocations) changeCA(to *credentials, list *trustpb.Revocations) error {
	entries := slices.Clone(list.GetEntries())
	for _, old := range r.list().Entries {
		e := entry{old.Node, old.Token}
		if to.issuer == nil || e.isFinishing() {
			continue
		}
		signed, err := to.issuer.sign(e)
		if err != nil {
			return err
		}
		entries = append(entries, signed.Entries...)
	}

	var next revocations
	if _, err := next.add(to.ca, &trustpb.Revocations{Entries: entries}); err != nil {
		return err
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.former = r.signatures
	r.signatures = next.signatures
	r.hash = next.hash
	return nil
}

// setFormer enforces the entries of a retired CA, without verifying them or passing them on to other nodes.
func (r *revocations) setFormer(list *trustpb.Revocations) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.former = map[entry][]byte{}
	for _, signed := range list.GetEntries() {
		r.former[entry{signed.Node, signed.Token}] = signed.Signature
	}
}

func (r *revocations) isSigned(e entry) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.signatures[e] != nil
}

func (r *revocations) has(e entry) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.signatures[e] != nil || r.former[e] != nil
}

// excludes reports whether a node or its token is revoked. Servers cannot be revoked, because a server could simply
// issue itself a new certificate.
func (r *revocations) excludes(h principal) bool {
	if h.Server {
		return false
	}
	return r.has(entry{node: h.ID}) || r.has(entry{token: h.token})
}

func (r *revocations) sum() uint64 {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.hash
}

// list returns all revocations with their signatures, sorted.
func (r *revocations) list() *trustpb.Revocations {
	r.mu.RLock()
	defer r.mu.RUnlock()
	byName := func(a, b entry) int { return cmp.Or(cmp.Compare(a.node, b.node), cmp.Compare(a.token, b.token)) }
	list := &trustpb.Revocations{}
	for _, e := range slices.SortedFunc(maps.Keys(r.signatures), byName) {
		list.Entries = append(list.Entries,
			&trustpb.Revocation{Node: e.node, Token: e.token, Signature: r.signatures[e]})
	}
	return list
}

func writeRevocations(cfg Config, list *trustpb.Revocations) error {
	raw, err := proto.Marshal(list)
	if err != nil {
		return err
	}
	return writeState(cfg, revocationsFile, raw)
}

package trust

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// The keys of trust's records in the catalog.
const (
	farmKey     = "trust/state"
	tokenKeys   = "trust/token/" // + the token's id
	nodeKeysKey = "trust/node/"  // + the node's id
)

var errBadRecord = errors.New("not a valid record of this kind")

// records reads and changes the records that the catalog keeps of the farm's trust.
type records struct {
	catalog Catalog
	skipped *atomic.Int64 // when restore has last skipped epochs, in Unix seconds of this node's clock
}

// message is implemented by the pointer to each generated type T.
type message[T any] interface {
	*T
	proto.Message
}

// An edit says what to do with a record.
type edit int

const (
	keep   edit = iota // leave it unchanged
	put                // store it
	remove             // delete it
)

// change reads the record for key from the catalog, lets apply modify it, and then stores, deletes or keeps it, as
// apply's result says. exists is false when there is no record; apply then gets an empty one. When another node changes
// the record at the same time, change starts again, so apply may be called more than once.
//
// It returns the record as apply left it. It fails when apply does, when the stored record is damaged or check returns
// an error for it, and when the catalog does not answer.
func change[M message[T], T any](ctx context.Context, c Catalog, key string, check func(M) error, apply func(m M, exists bool) (edit, error)) (M, error) {
	for pause := 2 * time.Millisecond; ; pause = min(2*pause, 200*time.Millisecond) {
		m, index, err := load(ctx, c, key, check)
		if err != nil {
			return nil, err
		}
		do, err := apply(m, index != 0)
		if err != nil || do == keep {
			return m, err
		}
		var value []byte
		if do == put {
			if value, err = proto.Marshal(m); err != nil {
				return nil, fmt.Errorf("encode %s: %w", key, err)
			}
		}
		_, err = c.Swap(ctx, key, value, index)
		if err == nil {
			return m, nil
		}
		if !errors.Is(err, ErrChanged) {
			return nil, fmt.Errorf("write %s: %w", key, err)
		}
		if err := sleep.For(ctx, rand.N(pause)); err != nil {
			return nil, fmt.Errorf("write %s: %w", key, err)
		}
	}
}

// load reads the record for key from the catalog. It returns the record with its index, which a later Swap needs, or an
// empty record and 0 when there is none. It fails when the catalog does not answer, and when the record is damaged or
// check returns an error for it.
func load[M message[T], T any](ctx context.Context, c Catalog, key string, check func(M) error) (M, uint64, error) {
	raw, index, err := c.Get(ctx, key)
	if err != nil {
		return nil, 0, fmt.Errorf("read %s: %w", key, err)
	}
	if index == 0 {
		return new(T), 0, nil
	}
	m, err := parseRecord(raw, check)
	if err != nil {
		return nil, 0, fmt.Errorf("read %s: %w", key, err)
	}
	return m, index, nil
}

// parseRecord decodes a record of the catalog. It fails with errBadRecord when the bytes are damaged, and with the
// error of check when that does not accept the record.
func parseRecord[M message[T], T any](raw []byte, check func(M) error) (M, error) {
	m := M(new(T))
	if err := proto.Unmarshal(raw, m); err != nil {
		return nil, errBadRecord
	}
	if err := check(m); err != nil {
		return nil, err
	}
	return m, nil
}

// checkTokenRecord returns errBadRecord unless all fields of a token's record are valid.
func checkTokenRecord(r *trustpb.TokenRecord) error {
	if len(r.GetProof()) != sha256.Size || r.GetUses() == 0 || r.GetUsed() > r.GetUses() ||
		r.GetLastNode() != "" && (len(r.GetLastKey()) != sha256.Size || pki.CheckName(r.GetLastNode()) != nil) {
		return errBadRecord
	}
	return nil
}

// checkNodeRecord returns errBadRecord unless a node's record has the hash of a key.
func checkNodeRecord(r *trustpb.NodeRecord) error {
	if len(r.GetKeySha256()) != sha256.Size {
		return errBadRecord
	}
	return nil
}

// anyRecord accepts every record. Callers use it for records that they delete, which may be invalid.
func anyRecord[M any](M) error { return nil }

// putNode stores which key belongs to a node's ID. index is the index of the record that it replaces, or 0 for a new
// one. It fails with ErrChanged when the catalog has another record by now, and when the catalog does not answer.
func (r records) putNode(ctx context.Context, node string, n *trustpb.NodeRecord, index uint64) error {
	value, err := proto.Marshal(n)
	if err != nil {
		return fmt.Errorf("encode the record of %s: %w", node, err)
	}
	if _, err := r.catalog.Swap(ctx, nodeKeysKey+node, value, index); err != nil {
		return fmt.Errorf("store the key of %s: %w", node, err)
	}
	return nil
}

// voidKey overwrites the hash of a node's key in the catalog with zeros. The node can then neither renew nor repeat its join, and
// its ID stays taken. If the node has no record, voidKey creates one with the expiry time expires, or does nothing when expires is
// zero. It fails when the catalog does not answer.
func (r records) voidKey(ctx context.Context, node string, expires time.Time) error {
	_, err := change(ctx, r.catalog, nodeKeysKey+node, checkNodeRecord, func(n *trustpb.NodeRecord, exists bool) (edit, error) {
		if !exists && expires.IsZero() {
			return keep, nil
		}
		if !exists {
			n.Expires = expires.UnixNano()
		}
		n.KeySha256 = make([]byte, sha256.Size)
		return put, nil
	})
	return err
}

// Limits in bytes. The State in a farm record must fit into one message and into one entry of the catalog.
const (
	maxFarmRecord  = 56 << 10
	maxCertificate = 4 << 10

	fullForRevocations = maxFarmRecord - 4<<10      // leaves room for replacing the CA and the gossip key
	fullForRemovals    = fullForRevocations - 8<<10 // leaves room for about 100 revocations
)

// gossipKeysPurpose is the purpose with which gossip keys are encrypted by a pki.SealKey.
const gossipKeysPurpose = "gossip keys"

var (
	errNotFounded = errors.New("no voter has stored the farm's trust state in the catalog yet")
	errOtherFarm  = errors.New("the catalog belongs to a farm with another CA")
	errListFull   = errors.New("too many nodes were revoked or removed in the last months")
)

// checkFarmRecord returns errBadRecord when a field of the farm's record is missing, too long or invalid.
func checkFarmRecord(f *trustpb.FarmRecord) error {
	cas := f.GetCas().GetCertificates()
	if f.GetEpoch() == 0 || len(cas) > maxCAs || len(f.GetGossipKeys()) > maxCertificate || len(f.GetSealedCa()) > 2*maxCertificate {
		return errBadRecord
	}
	for _, ca := range cas {
		if n := len(ca); n == 0 || n > maxCertificate {
			return errBadRecord
		}
	}
	for _, r := range f.GetRevoked() {
		if pki.CheckName(r.GetNode()) != nil {
			return errBadRecord
		}
	}
	if len(f.GetTrusted()) > MaxTrusted || f.GetTrustedPlaces() > MaxTrusted {
		return errBadRecord
	}
	if r := f.GetRotation(); r.GetStarted() > r.GetRequested() {
		return errBadRecord
	}
	return nil
}

// farm reads the farm's record from the catalog. It fails with errNotFounded when there is none, with errBadRecord when
// it is damaged, and when the catalog does not answer.
func (r records) farm(ctx context.Context) (*trustpb.FarmRecord, error) {
	f, index, err := load(ctx, r.catalog, farmKey, checkFarmRecord)
	if err != nil {
		return nil, err
	}
	if index == 0 {
		return nil, errNotFounded
	}
	return f, nil
}

// changeFarm reads the farm's record from the catalog, lets apply modify it, raises its epoch, and stores it. apply
// returns whether to store the record or to keep the old one, and may be called more than once. changeFarm returns the
// record. It fails when apply does, when the catalog does not answer, when the record gets too long, and when its list of CAs
// has no epoch left.
func (r records) changeFarm(ctx context.Context, apply func(f *trustpb.FarmRecord, exists bool) (edit, error)) (*trustpb.FarmRecord, error) {
	return change(ctx, r.catalog, farmKey, checkFarmRecord, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		before := f.GetEpoch()
		do, err := apply(f, exists)
		if err != nil || do != put {
			return do, err
		}
		number := f.GetCas().GetNumber()
		f.Epoch = max(f.GetEpoch(), before+1, firstEpoch(number))
		if err := checkEpoch(f.GetEpoch(), number); err != nil {
			return keep, fmt.Errorf("%w: replace the CA with p2pctl trust rotate-ca", err)
		}
		if size := proto.Size(f); size > maxFarmRecord {
			return keep, fmt.Errorf("too many nodes are revoked: the list would have %d bytes, the limit is %d", size, maxFarmRecord)
		}
		return put, nil
	})
}

// revokes reports whether a node is revoked in the farm's record.
func revokes(f *trustpb.FarmRecord, node string) bool {
	return slices.ContainsFunc(f.GetRevoked(), func(r *trustpb.Revocation) bool { return r.GetNode() == node && !r.GetReadmitted() })
}

// revokedSince reports whether the farm's record has a revocation or removal of a node after an epoch. A later readmission changes nothing.
func revokedSince(f *trustpb.FarmRecord, node string, epoch uint64) bool {
	return slices.ContainsFunc(f.GetRevoked(), func(r *trustpb.Revocation) bool { return r.GetNode() == node && r.GetEpoch() > epoch })
}

// addRevocation adds r to the farm's record f, which the caller stores. It replaces an earlier revocation of the same node.
// Without such a one, it fails with errListFull when f gets longer than limit bytes; the caller must then discard f.
func addRevocation(f *trustpb.FarmRecord, r *trustpb.Revocation, limit int) error {
	before := len(f.GetRevoked())
	f.Revoked = slices.DeleteFunc(f.GetRevoked(), func(old *trustpb.Revocation) bool { return old.GetNode() == r.GetNode() })
	f.Revoked = append(f.Revoked, r)
	if len(f.GetRevoked()) > before && proto.Size(f) > limit {
		return errListFull
	}
	return nil
}

// restore writes known, this node's State, to a catalog that has an older one or none: the catalog is new, was lost, or
// comes from a backup. The revocations of both are kept, unless known has a later readmission. s contains the farm's CA; it
// is nil in mode FromFiles, where the catalog has only revocations.
// When the catalog is as new as known or belongs to another farm, nothing changes.
// Before it changes an older record, it deletes the tokens and keys that revoked nodes may know; see deleteOutdated.
// It restores missing node keys from the copy on disk, and revokes the nodes of State.missedBy again. It calls skipEpochs,
// except for a new farm and in mode FromFiles. For an existing record it does so at most once in skipEvery.
// restore returns the catalog's record.
// It fails when the copy cannot be read or the catalog does not answer.
func (r records) restore(ctx context.Context, keys *nodeKeys, s *signer, known State) (*trustpb.FarmRecord, error) {
	maySkip, skipped := time.Since(time.Unix(r.skipped.Load(), 0)) >= skipEvery, false
	f, err := r.changeFarm(ctx, func(f *trustpb.FarmRecord, exists bool) (edit, error) {
		if skipped = false; known.Epoch <= f.GetEpoch() || exists && !bytes.Equal(f.GetCas().GetRoot(), known.Root) {
			return keep, nil
		}
		now, err := r.catalog.Now(ctx)
		if err != nil {
			return keep, err
		}
		missed := known.missedBy(f, keys.cfg.oldestRevocation(now))
		var all State
		all.setRevocations(f.GetRevoked())
		maps.DeleteFunc(all.Revoked, func(node string, old Revocation) bool {
			readmission, ok := known.Readmitted[node]
			return ok && readmission.Epoch >= old.Epoch
		})
		maps.Copy(all.Revoked, known.Revoked)
		maps.Copy(all.Readmitted, known.Readmitted)
		f.Revoked = all.revocations()
		f.Epoch = known.Epoch
		if exists {
			f.Epoch++ // this node does not have the merged revocations yet
		}
		if s == nil {
			return put, nil
		}
		f.Replaced = max(f.GetReplaced(), known.Replaced)
		if skipped = known.Epoch > 1 && (maySkip || !exists); skipped { // with epoch 1 the farm is being founded
			skipEpochs(f)
		}
		if exists {
			if err := r.deleteOutdated(ctx, known); err != nil {
				return keep, err
			}
		}
		// Before the record is stored: from then on nodes can join, and nothing repeats this step after a failure.
		if err := keys.restoreFromCopy(ctx, known); err != nil {
			return keep, err
		}
		f.Trusted, f.TrustedPlaces, f.Distrusted, f.NextCas = known.Trusted, uint32(known.TrustedPlaces), known.Distrusted, nil
		f.TrustChanges = &trustpb.TrustChanges{Epochs: known.TrustChanges}
		if known.NextCAs.Number > 0 {
			f.NextCas = caListToProto(known.NextCAs)
		}
		if err := s.restoreSecrets(f, known); err != nil {
			return keep, err
		}
		return put, revokeAgain(f, missed, Revocation{At: now, Epoch: f.GetEpoch()})
	})
	if err == nil && skipped {
		r.skipped.Store(time.Now().Unix())
	}
	return f, err
}

// deleteOutdated deletes all join tokens from a catalog that is older than known, and the keys that readmitted nodes had
// before their revocation. A backup brings back both, although the farm has deleted them since. It fails when the catalog
// does not answer, and with ErrChanged when another node changes one of the records.
func (r records) deleteOutdated(ctx context.Context, known State) error {
	outdated, err := r.catalog.List(ctx, tokenKeys)
	if err != nil {
		return fmt.Errorf("read tokens: %w", err)
	}
	for node, revocation := range known.Readmitted {
		n, index, err := load(ctx, r.catalog, nodeKeysKey+node, anyRecord[*trustpb.NodeRecord])
		if err != nil {
			return err
		}
		if index != 0 && n.GetJoined() <= revocation.At.UnixNano() {
			outdated = append(outdated, Entry{Key: nodeKeysKey + node, Index: index})
		}
	}
	for _, e := range outdated {
		if _, err := r.catalog.Swap(ctx, e.Key, nil, e.Index); err != nil {
			return fmt.Errorf("delete %s: %w", e.Key, err)
		}
	}
	return nil
}

// restoreSecrets writes the encrypted CA of s to the farm's record f. It also writes the list of CAs and the gossip keys from known,
// this node's State. It keeps the gossip keys in f if f has the same CA and known has no revocation. The caller stores f.
//
// It requests a rotation of the gossip key if f then has several keys, or if known has a revocation. The revoked node may know the keys.
// It fails when the CA cannot be encrypted or gossip keys are damaged.
func (s *signer) restoreSecrets(f *trustpb.FarmRecord, known State) error {
	keys := slices.Clone(known.GossipKeys)
	if s.opens(f) && known.LastRevocation() == 0 { // a revoked node may know the keys of an older record
		others, err := s.gossipKeys(f)
		if err != nil {
			return err
		}
		for _, key := range others {
			if !contains(keys, key) && len(keys) < maxGossipKeys-1 {
				keys = append(keys, key)
			}
		}
	}
	sealed, err := s.Seal(s.key)
	if err != nil {
		return err
	}
	f.Cas, f.SealedCa = caListToProto(known.CAList), sealed
	if len(keys) > 1 || known.LastRevocation() > 0 {
		f.Rotation = &trustpb.Rotation{Requested: f.GetRotation().GetRequested() + 1, Started: f.GetRotation().GetStarted()}
	}
	return s.setGossipKeys(f, keys)
}

// opens reports whether the secrets in the farm's record are encrypted with the key of this CA.
func (s *signer) opens(f *trustpb.FarmRecord) bool {
	cas := f.GetCas().GetCertificates()
	return len(cas) > 0 && bytes.Equal(cas[0], s.Certificate())
}

// gossipKeys decrypts the gossip keys in the farm's record.
func (s *signer) gossipKeys(f *trustpb.FarmRecord) ([][]byte, error) {
	raw, err := s.key.Unseal(gossipKeysPurpose, f.GetGossipKeys())
	if err != nil {
		return nil, err
	}
	return parseGossipKeys(raw)
}

// parseGossipKeys decodes the gossip keys that setGossipKeys has encoded. It fails when they are damaged.
func parseGossipKeys(raw []byte) ([][]byte, error) {
	k, err := parseRecord(raw, func(k *trustpb.GossipKeys) error { return checkGossipKeys(k.GetKeys()) })
	return k.GetKeys(), err
}

// setGossipKeys encrypts the gossip keys and puts them into the farm's record f, which it does not store. It fails when
// a key has a wrong length, or when there are none or too many.
func (s *signer) setGossipKeys(f *trustpb.FarmRecord, keys [][]byte) error {
	if err := checkGossipKeys(keys); err != nil {
		return err
	}
	raw, err := proto.Marshal(&trustpb.GossipKeys{Keys: keys})
	if err != nil {
		return fmt.Errorf("encode gossip keys: %w", err)
	}
	f.GossipKeys = s.key.Seal(gossipKeysPurpose, raw)
	return nil
}

// stateOf converts the farm's record in the catalog to a State. It fails when the gossip keys in the record cannot be
// decrypted.
func (s *signer) stateOf(f *trustpb.FarmRecord) (State, error) {
	keys, err := s.gossipKeys(f)
	if err != nil {
		return State{}, err
	}
	state := State{
		CAList: caListFromProto(f.GetCas()), Epoch: f.GetEpoch(), GossipKeys: keys, Trusted: f.GetTrusted(), TrustedPlaces: int(f.GetTrustedPlaces()),
		Distrusted: f.GetDistrusted(), NextCAs: caListFromProto(f.GetNextCas()), Replaced: min(f.GetReplaced(), f.GetEpoch()),
		TrustChanges: trustChangesFromProto(f.GetTrustChanges()),
	}
	state.setRevocations(f.GetRevoked())
	return state, nil
}

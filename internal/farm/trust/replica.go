package trust

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	"github.com/pullonce/pullonce/internal/sleep"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// maxJoinServers is the largest number of join servers that one try to renew or to fetch the State asks, one after another.
const maxJoinServers = 16

// A replica keeps this node's State up to date. Trusted nodes with the CA read the State from the catalog; see readsRecord. All
// other nodes get it from them.
type replica struct {
	deps    Dependencies
	creds   *credentials
	ca      *caStore
	records records
	members *memberClient
	join    *joinClient
	log     *slog.Logger

	announced atomic.Uint64     // the highest epoch that others have announced and that this node lacks
	newer     chan struct{}     // wakes the syncer when announced has grown
	due       chan struct{}     // wakes the syncer after syncSoon
	wakes     []chan<- struct{} // wake the renewal loops after each change of the State, which may have a new CA

	// synced is true when the catalog has confirmed this node's State since the start. Until then, the State is that from disk and may
	// lack revocations.
	synced atomic.Bool
	// newCatalog is true from NoteNewCatalog until the syncer has set State.Replaced.
	newCatalog atomic.Bool

	applying *semaphore.Weighted // one slot, so that Changed gets the States in order
	reading  *semaphore.Weighted // one slot, so that concurrent requests share a read of the catalog

	conflict atomic.Pointer[string] // see otherFarm
}

func newReplica(deps Dependencies, creds *credentials, ca *caStore, records records, members *memberClient, join *joinClient, log *slog.Logger) *replica {
	r := &replica{
		deps: deps, creds: creds, ca: ca, records: records, members: members, join: join, log: log,
		newer: make(chan struct{}, 1), due: make(chan struct{}, 1),
		applying: semaphore.NewWeighted(1), reading: semaphore.NewWeighted(1),
	}
	r.newCatalog.Store(creds.dir.find(newCatalogFile) != "")
	return r
}

// NoteEpoch informs this node that another one has a State of that epoch. If that is newer than this node's State, Run
// fetches it soon. NoteEpoch does not block.
func (r *replica) NoteEpoch(epoch uint64) {
	for {
		old := r.announced.Load()
		if epoch <= old || epoch <= r.creds.state.Load().Epoch {
			return
		}
		if r.announced.CompareAndSwap(old, epoch) {
			wake(r.newer)
			return
		}
	}
}

// syncSoon makes Run synchronize with the catalog at once.
func (r *replica) syncSoon() { wake(r.due) }

// apply puts a State into effect if its epoch is higher than that of the present one, writes it to disk, and then calls
// Dependencies.Changed. signed is the State as another node has sent it, or nil. An older State changes nothing, except that its
// revocations are added in mode FromFiles. In other modes, revocations and removals of trust that the State has lost stay in effect.
// apply fails when the State is invalid, when ctx ends before its turn, and with ErrNotMember when this node is in no farm.
func (r *replica) apply(ctx context.Context, s State, signed *trustpb.Signed) error {
	if err := r.applying.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.applying.Release(1)
	old := r.creds.state.Load().State
	lost := old.lostRevocations(s, r.creds.cfg.oldestRevocation(time.Now()))
	if len(lost) > 0 && s.Epoch > old.Epoch {
		s = s.withRevocations(lost, old)
	}
	distrusted := old.lostDistrust(s)
	if len(distrusted) > 0 {
		s = s.withDistrust(distrusted, old)
	}
	changed, err := r.creds.update(s, signed)
	if err != nil || !changed {
		return err
	}
	if len(lost) > 0 {
		r.log.LogAttrs(ctx, slog.LevelWarn, "the farm's trust state lacks revocations that this node keeps",
			slog.Int("nodes", len(lost)), slog.String("peer", lost[0].GetNode()))
		r.syncSoon()
	}
	if len(distrusted) > 0 {
		r.log.LogAttrs(ctx, slog.LevelWarn, "the farm's trust state lacks removals of trust that this node keeps",
			slog.Int("nodes", len(distrusted)), slog.String("peer", distrusted[0]))
		r.syncSoon()
	}
	r.log.LogAttrs(ctx, slog.LevelInfo, "trust state changed",
		slog.Uint64("epoch", s.Epoch), slog.Int("revoked", len(s.Revoked)), slog.Int("gossip_keys", len(s.GossipKeys)))
	r.callChanged()
	return nil
}

// applySigned puts a State that another node has sent into effect, if its epoch is higher than that of the present one. It
// fails when the farm's CA has not signed the State. In mode FromFiles there are no signatures; then it fails unless the
// sender is trusted. sender is the id of that member.
func (r *replica) applySigned(ctx context.Context, m *trustpb.Signed, sender string) error {
	if r.creds.Mode() != FromFiles {
		s, err := openState(m, r.creds.state.Load().anchor())
		if err != nil {
			return err
		}
		// No signature covers unknown fields. They could make the State too long for the answer to CatchUp.
		return r.apply(ctx, s, &trustpb.Signed{Content: m.GetContent(), Signature: m.GetSignature(), Cas: caListToProto(s.CAList)})
	}
	if !r.creds.IsTrusted(sender) {
		return fmt.Errorf("a state from %.64q, which is not trusted", sender)
	}
	content := new(trustpb.FarmState)
	if err := proto.Unmarshal(m.GetContent(), content); err != nil {
		return errors.New("the state is damaged")
	}
	s, err := stateFromProto(content, pki.CAList{})
	if err != nil {
		return err
	}
	return r.apply(ctx, s, nil)
}

// signed returns this node's State for other members. A node with the CA signs it; other nodes return the signed State that
// they received. In mode FromFiles it has no signature. It fails with errCannotSign on a node without the CA that has not
// received its State from another node since it joined.
func (r *replica) signed() (*trustpb.Signed, error) {
	state := r.creds.enforcedState() // it may have both a revocation and the next gossip key
	if s := r.ca.get(); s != nil {
		return s.sign(statePurpose, state.toProto(), state.CAList)
	}
	if r.creds.Mode() == FromFiles {
		content, err := proto.Marshal(state.toProto())
		if err != nil {
			return nil, fmt.Errorf("encode the farm's state: %w", err)
		}
		return &trustpb.Signed{Content: content}, nil
	}
	if state.signed == nil {
		return nil, errCannotSign
	}
	return state.signed, nil
}

// foundingTimeout is how long whenFounded waits until the first node has stored its State in the catalog; foundingCheck is
// the pause between two tries.
const foundingTimeout, foundingCheck = 5 * time.Second, 50 * time.Millisecond

// whenFounded calls try, and again for up to foundingTimeout while it fails with errNotFounded: the farm may have been
// founded a moment ago. It returns the last error of try.
func (r *replica) whenFounded(ctx context.Context, try func() error) error {
	err := try()
	for start := time.Now(); errors.Is(err, errNotFounded) && time.Since(start) < foundingTimeout && sleep.For(ctx, foundingCheck) == nil; {
		r.syncSoon()
		err = try()
	}
	return err
}

// currentRecord returns the farm's record. It fails when the catalog does not answer, and with errNotFounded when the record is
// missing or older than this node's State. The catalog is then from a backup, and records.restore will delete its tokens.
func (r *replica) currentRecord(ctx context.Context) (*trustpb.FarmRecord, error) {
	known := r.creds.state.Load().Epoch // read first: the catalog must be at least as new
	f, err := r.records.farm(ctx)
	if err == nil && f.GetEpoch() < known {
		return nil, errNotFounded
	}
	return f, err
}

// AwaitCatalog blocks until a voter has written a State to a new catalog that is at least as new as this node's. The voter deletes
// the outdated tokens before that. AwaitCatalog fails after foundingTimeout, and when the catalog does not answer. After a failure
// the voters still try to write the State, at least once a minute.
func (r *replica) AwaitCatalog(ctx context.Context) error {
	return r.whenFounded(ctx, func() error {
		_, err := r.currentRecord(ctx)
		return err
	})
}

// notify calls Dependencies.Changed with this node's State, after calls in progress. It does nothing when ctx ends before.
func (r *replica) notify(ctx context.Context) {
	if r.applying.Acquire(ctx, 1) == nil {
		defer r.applying.Release(1)
		r.callChanged()
	}
}

// callChanged tells the node and other parts of this package that the State has changed.
func (r *replica) callChanged() {
	for _, c := range r.wakes {
		wake(c)
	}
	if r.deps.Changed != nil {
		r.deps.Changed(r.creds.State())
	}
}

// readsRecord reports whether this node reads the farm's record in the catalog: it is trusted and, except in mode
// FromFiles, has the CA. All other nodes get the State from these.
func (r *replica) readsRecord() bool {
	return r.creds.IsTrusted(r.creds.id) && (r.creds.Mode() == FromFiles || r.ca.get() != nil)
}

// applyRecord puts the farm's record f into effect on this node if its epoch is higher than that of the present State. In
// mode FromFiles the record has only revocations, and they count with any epoch. It fails with errCannotSign when this node does
// not have the CA that issues certificates according to f. It also fails with errOtherFarm when the record belongs to another farm,
// and when its gossip keys are damaged.
func (r *replica) applyRecord(ctx context.Context, f *trustpb.FarmRecord) error {
	old := r.creds.state.Load()
	if r.creds.Mode() != FromFiles && !bytes.Equal(f.GetCas().GetRoot(), old.Root) {
		return errOtherFarm
	}
	if r.creds.Mode() == FromFiles {
		state := State{Epoch: f.GetEpoch()}
		state.setRevocations(f.GetRevoked())
		return r.apply(ctx, state, nil)
	}
	if f.GetEpoch() <= old.Epoch {
		r.synced.Store(true)
		return nil
	}
	s := r.ca.signerOf(f)
	if s == nil {
		return errCannotSign
	}
	state, err := s.stateOf(f)
	if err != nil {
		return err
	}
	defer r.syncSoon() // the record may ask for the next step of a rotation
	if err := r.apply(ctx, state, nil); err != nil {
		return err
	}
	r.synced.Store(true)
	return nil
}

// IsCurrent reports whether this node's State is at least as new as the one in the catalog. setting returns the catalog's value for
// a key. IsCurrent also returns true when the catalog has no valid record of this farm. After the result false, Run fetches the
// State soon. The catalog's leader calls IsCurrent, because it must not accept a write from a node whose revocation it has missed.
func (r *replica) IsCurrent(setting func(key string) []byte) bool {
	f, err := parseRecord(setting(farmKey), checkFarmRecord)
	own := r.creds.state.Load()
	if err != nil || f.GetEpoch() <= own.Epoch || r.creds.Mode() != FromFiles && !bytes.Equal(f.GetCas().GetRoot(), own.Root) {
		return true // there is no record yet, or it is that of another farm
	}
	r.NoteEpoch(f.GetEpoch())
	return false
}

// refresh reads the farm's record from the catalog and puts it into effect, unless this node's State already has the
// epoch atLeast or a higher one. When atLeast is 0, it always reads the catalog. It fails when the catalog does not answer
// or belongs to another farm, and with errCannotSign when this node does not have the CA that issues certificates now.
func (r *replica) refresh(ctx context.Context, atLeast uint64) error {
	if err := r.reading.Acquire(ctx, 1); err != nil {
		return err
	}
	defer r.reading.Release(1)
	if atLeast > 0 && r.creds.state.Load().Epoch >= atLeast {
		return nil
	}
	f, err := r.records.farm(ctx)
	if errors.Is(err, errNotFounded) && r.creds.Mode() == FromFiles {
		return nil // no node was ever revoked
	}
	if err != nil {
		return err
	}
	return r.applyRecord(ctx, f)
}

// fetch gets the farm's State from the voters and puts it into effect. It stops at the first one whose epoch is at least
// atLeast. A nil error does not guarantee that epoch. When there is no voter or the last one fails, fetch asks join servers,
// except in mode FromFiles. They also accept an expired certificate. It fails with ErrNotMember when this node has no
// certificate, and when nobody answers. With no join server to ask, it returns nil.
func (r *replica) fetch(ctx context.Context, atLeast uint64) error {
	if r.creds.Certificate() == nil {
		return ErrNotMember
	}
	err := errCannotSign
	for _, voter := range r.members.others(r.deps.Membership.Voters()) {
		var state *trustpb.Signed
		if state, err = r.members.getState(ctx, voter, atLeast); err != nil {
			continue
		}
		if err = r.applySigned(ctx, state, voter.ID); err == nil && r.creds.state.Load().Epoch >= atLeast {
			return nil
		}
	}
	if err == nil || ctx.Err() != nil || r.creds.Mode() == FromFiles {
		return err
	}
	return r.fetchFromJoinServers(ctx)
}

// fetchFromJoinServers gets the farm's State from the first join server that answers, and puts it into effect. It needs no
// gossip. It fails when none answers, and with the farm's refusal, such as ErrRevoked. With no server to ask, it returns nil.
func (r *replica) fetchFromJoinServers(ctx context.Context) error {
	return tryEach(ctx, r.joinServers(), func(ctx context.Context, address string) error {
		_, state, err := r.join.renew(ctx, address) // the certificate is not needed yet
		if err != nil {
			return err
		}
		return r.applySigned(ctx, state, "")
	})
}

// joinServers returns the addresses of some join servers in random order.
func (r *replica) joinServers() []string {
	if r.deps.JoinAddresses == nil {
		return nil
	}
	addresses := slices.Clone(r.deps.JoinAddresses())
	rand.Shuffle(len(addresses), func(i, j int) { addresses[i], addresses[j] = addresses[j], addresses[i] })
	return addresses[:min(len(addresses), maxJoinServers)]
}

// publish puts the farm's record in the catalog into effect on this node, and sends the State to all members. Call it
// after a change of the record. When it returns, the State is in effect on all members that can be reached; it waits for
// them for at most putStateTimeout. It returns the number of the others, which learn of the State by gossip. Errors are
// only logged, because the change itself is stored.
func (r *replica) publish(ctx context.Context) (missed int) {
	f, err := r.records.farm(ctx)
	if err == nil {
		err = r.follow(ctx, f)
	}
	r.syncSoon()
	if err != nil {
		r.log.LogAttrs(ctx, slog.LevelWarn, "this node does not have the farm's new trust state yet", slog.Any("error", err))
		r.NoteEpoch(f.GetEpoch())
		return len(r.deps.Membership.Members())
	}
	return r.sendToMembers(ctx)
}

// follow puts the State in the farm's record f into effect. A node that cannot decrypt the record gets the State from a voter
// instead. follow fails when f belongs to another farm, and when no voter answers.
func (r *replica) follow(ctx context.Context, f *trustpb.FarmRecord) error {
	err := r.applyRecord(ctx, f)
	if errors.Is(err, errCannotSign) {
		err = r.fetch(ctx, f.GetEpoch())
	}
	return err
}

// sendToMembers sends this node's State to all other members that are not revoked, and returns how many did not accept it.
// When this node has no signed State, all members count as missed. It does not skip members that seem to have the State: a
// member could spread false epochs of others by gossip, so that they miss its revocation.
func (r *replica) sendToMembers(ctx context.Context) (missed int) {
	state, err := r.signed()
	if err != nil {
		r.log.LogAttrs(ctx, slog.LevelWarn, "the new trust state cannot be sent to other members", slog.Any("error", err))
		return len(r.deps.Membership.Members())
	}
	_, missed = r.members.putState(ctx, state, func(m member.Member) bool { return r.creds.IsRevoked(m.ID) })
	if missed > 0 {
		r.log.LogAttrs(ctx, slog.LevelWarn, "some members will learn the new trust state by gossip only", slog.Int("members", missed))
	}
	return missed
}

// sameFarm reports whether the catalog's record f belongs to this node's farm. If the result is false, another node has
// founded a farm, too: sameFarm logs that and raises an alarm, and the caller must not change the catalog. When the
// result is true, sameFarm clears the alarm.
func (r *replica) sameFarm(ctx context.Context, f *trustpb.FarmRecord) bool {
	own := r.creds.state.Load()
	if bytes.Equal(f.GetCas().GetRoot(), own.Root) {
		r.conflict.Store(nil)
		return true
	}
	alarm := fmt.Sprintf("this node has founded a farm of its own (%s), but the catalog belongs to another one (%s): "+
		"run `p2pctl leave` on this node and let it join with a token", own.Farm(), pki.FingerprintOf(f.GetCas().GetRoot()))
	if old := r.conflict.Swap(&alarm); old == nil || *old != alarm {
		r.log.LogAttrs(ctx, slog.LevelError, "the catalog belongs to another farm", slog.String("reason", alarm))
	}
	return false
}

// otherFarm returns an alarm while the catalog belongs to another farm than this node, else "".
func (r *replica) otherFarm() string {
	if alarm := r.conflict.Load(); alarm != nil {
		return *alarm
	}
	return ""
}

// forget resets the replica when this node leaves its farm.
func (r *replica) forget() {
	r.synced.Store(false)
	r.newCatalog.Store(false)
	r.announced.Store(0)
	r.conflict.Store(nil)
}

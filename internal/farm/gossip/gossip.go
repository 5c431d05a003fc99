package gossip

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/chans"
	"github.com/pullonce/pullonce/internal/support/iolock"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// Gossip runs the gossip protocol for this node and tracks the farm's members. Create it with New and start it with
// Run.
type Gossip struct {
	cfg          Config
	log          *slog.Logger
	padding      int
	keyring      *memberlist.Keyring
	placeholder  []byte // random key used while the farm's key is missing
	table        *table
	known        *addressBook
	departures   memberlist.TransmitLimitedQueue // broadcasts about members that have left
	ringHashes   ringHashes
	conflict     conflict
	roundChanges changeCounter
	rejections   *rejections

	updateMu iolock.Mutex // serializes changes to this node's metadata and key
	meta     atomic.Pointer[[]byte]
	list     atomic.Pointer[memberlist.Memberlist] // nil unless Run is active

	started    chan struct{}
	joined     chan struct{}
	joinedOnce sync.Once
	searchEnd  atomic.Pointer[time.Time] // see HasSearched
	exchanges  atomic.Int32              // open outgoing connections
	// onlyTCPSince is set by the first outgoing TCP connection and reset to nil by any incoming UDP packet.
	onlyTCPSince atomic.Pointer[time.Time]

	version     atomic.Uint64
	changes     chan struct{} // signals table changes, before debouncing
	changed     chan struct{}
	selfChanged chan struct{}
	keyChanged  chan struct{}
	idConflict  chan struct{} // signals that this node's ID was seen at another address
	discovered  chan string   // member addresses learned through Merge
}

// New returns a Gossip in the Joining state. It does not use the network until Run is called.
func New(cfg Config, log *slog.Logger) (*Gossip, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}

	var placeholder []byte
	key := cfg.Key
	if key == nil { // without any key, memberlist would accept plaintext gossip
		placeholder = make([]byte, keyBytes)
		_, _ = cryptorand.Read(placeholder) // never fails
		key = placeholder
	}
	keyring, err := memberlist.NewKeyring(nil, key)
	if err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}

	g := &Gossip{
		cfg:         cfg,
		log:         log,
		padding:     rand.IntN(maxPadding),
		keyring:     keyring,
		placeholder: placeholder,
		table:       newTable(cfg.HoldDown),
		known:       openAddressBook(cfg.AddressFile, cfg.DirGuard),
		ringHashes:  ringHashes{different: make(map[string]hashDifference)},
		rejections:  newRejections(log),
		started:     make(chan struct{}),
		joined:      make(chan struct{}),
		changes:     make(chan struct{}, 1),
		changed:     make(chan struct{}, 1),
		selfChanged: make(chan struct{}, 1),
		keyChanged:  make(chan struct{}, 1),
		idConflict:  make(chan struct{}, 1),
		discovered:  make(chan string, maxSeeds),
	}
	g.departures.NumNodes = g.table.size
	g.departures.RetransmitMult = memberlist.DefaultLANConfig().RetransmitMult

	_, err = g.setSelf(cfg.self())
	return g, err
}

// Run opens the gossip port, joins the farm and gossips until ctx is done. It then announces the shutdown, closes the
// port and returns nil. Call it only once.
//
// The node stays in the ring for HoldDown, so that a restart does not move blobs. To leave permanently, call Leave
// before cancelling ctx.
func (g *Gossip) Run(ctx context.Context) error {
	conf, err := g.memberlistConfig(ctx)
	if err != nil {
		return err
	}
	list, err := memberlist.Create(conf)
	if err != nil {
		_ = conf.Transport.Shutdown()
		return fmt.Errorf("start gossip on %s: %w", g.cfg.Listen, err)
	}

	g.list.Store(list)
	if err := g.UpdateSelf(func(m *member.Member) { m.GossipAddr = list.LocalNode().Address() }); err != nil {
		return err
	}
	close(g.started)

	var work sync.WaitGroup
	work.Go(func() { g.runTimers(ctx) })
	work.Go(func() { g.join(ctx, list) })
	work.Go(func() { g.catchUp(ctx, list) })
	<-ctx.Done()
	work.Wait()

	g.list.Store(nil)
	if err := list.Leave(g.cfg.Timings.LeaveTimeout); err != nil {
		g.log.LogAttrs(ctx, slog.LevelDebug, "cannot announce the shutdown to other members", slog.Any("error", err))
	}
	if err := list.Shutdown(); err != nil {
		return fmt.Errorf("stop gossip: %w", err)
	}

	return nil
}

// memberlistConfig builds the memberlist configuration and opens the gossip port, unless Config.Transport is set.
// Cancelling ctx aborts outgoing connections.
func (g *Gossip) memberlistConfig(ctx context.Context) (*memberlist.Config, error) {
	t := g.cfg.Timings
	d := delegate{g}
	conf := memberlist.DefaultLANConfig()
	conf.Name = g.cfg.ID

	conf.ProbeInterval = t.ProbeInterval
	conf.ProbeTimeout = t.ProbeTimeout
	conf.SuspicionMult = t.SuspicionMult
	conf.SuspicionMaxTimeoutMult = 2 // speeds up detection after a mass failure
	// Limit how far memberlist backs off when probes fail. With the default limit of 8 probe intervals, detecting the
	// loss of most hosts would take five minutes.
	conf.AwarenessMaxMultiplier = 2

	conf.GossipInterval = t.GossipInterval
	conf.PushPullInterval = t.ExchangeInterval
	// In farms with fewer than ten members, memberlist sends each broadcast only RetransmitMult times. Send all copies
	// in one round, so that each goes to a different member. In a five-node farm, every member then gets a copy.
	conf.GossipNodes = conf.RetransmitMult
	conf.GossipToTheDeadTime = t.ExchangeInterval
	conf.TCPTimeout = t.StreamTimeout
	// Allow a dead node to rejoin immediately from a different address.
	conf.DeadNodeReclaimTime = time.Millisecond

	conf.Keyring = g.keyring
	conf.Delegate = d
	conf.Events = d
	conf.Conflict = d
	conf.Alive = d

	conf.EnableCompression = false // compression allocates 80 KiB per packet, and most packets are small
	conf.Logger = newLibraryLogger(g.log, g.rejections)
	conf.AdvertiseAddr = ""
	conf.AdvertisePort = 0

	if g.cfg.Transport != nil {
		conf.Transport = newPort(g, g.cfg.Transport)
		return conf, nil
	}

	listen, advertise, err := g.cfg.addresses()
	if err != nil {
		return nil, err
	}
	transport, err := newNetTransport(ctx, g.cfg.Network, listen, g.log)
	if err != nil {
		return nil, err
	}

	conf.Transport = newPort(g, transport)
	conf.AdvertiseAddr = advertise.Addr().String()
	conf.AdvertisePort = int(advertise.Port())
	return conf, nil
}

// Started returns a channel that is closed when the port is open and other nodes can connect.
func (g *Gossip) Started() <-chan struct{} { return g.started }

// Joined returns a channel that is closed once this node has found another member, or has determined that it has no
// other seeds to contact.
func (g *Gossip) Joined() <-chan struct{} { return g.joined }

// HasSearched reports whether this node has tried its seeds and has waited briefly for existing members to contact it.
// Until then, a node without peers must not assume that no farm exists.
func (g *Gossip) HasSearched() bool {
	end := g.searchEnd.Load()
	return end != nil && !time.Now().Before(*end)
}

// ReceivesNoUDP reports whether incoming UDP appears to be blocked. That is the case if a TCP connection to a member
// succeeded, but no UDP packet arrived in the next three probe intervals. Gossip still works over TCP, but slowly.
func (g *Gossip) ReceivesNoUDP() bool {
	since := g.onlyTCPSince.Load()
	return since != nil && time.Since(*since) > 3*g.cfg.Timings.ProbeInterval
}

// IsExchanging reports whether this node has an established outgoing gossip connection.
func (g *Gossip) IsExchanging() bool { return g.exchanges.Load() > 0 }

// Changed returns a channel that receives a value after the members or the ring have changed. Changes in quick
// succession are coalesced. Only one goroutine may receive from it.
func (g *Gossip) Changed() <-chan struct{} { return g.changed }

// Version returns a counter that increases with every membership change. Unlike Changed, it is not debounced.
func (g *Gossip) Version() uint64 { return g.version.Load() }

// Members returns all members, sorted by ID. The result includes this node and members that have been absent for less
// than HoldDown. It is shared with other callers, and must not be modified.
func (g *Gossip) Members() []member.Member { return g.table.members() }

// RingMembers returns the members in the ring, sorted by ID. The ring contains the active members, and formerly active
// members that have been absent for less than HoldDown. Zone and Egress keep their values from when the member was last
// active.
func (g *Gossip) RingMembers() []member.Member { return g.table.ring() }

// Member returns the member with the given ID and reports whether it exists.
func (g *Gossip) Member(id string) (member.Member, bool) { return g.table.member(id) }

// Find returns the members for which keep returns true, sorted by ID. The caller may modify the result. keep runs under
// a lock and must not block, call Gossip methods, or modify or retain the member.
func (g *Gossip) Find(keep func(*member.Member) bool) []member.Member {
	return g.table.find(math.MaxInt, keep)
}

// isOther reports whether m is a live member other than this node.
func (g *Gossip) isOther(m *member.Member) bool { return m.Alive() && m.ID != g.cfg.ID }

// saveAddresses updates the address book, with the servers first.
func (g *Gossip) saveAddresses() error {
	servers := g.table.find(maxKnownAddresses, func(m *member.Member) bool { return m.Server && g.isOther(m) })
	return g.known.update(append(servers, g.table.find(maxKnownAddresses, g.isOther)...))
}

// Self returns this node's member entry.
func (g *Gossip) Self() member.Member {
	m, _ := g.table.member(g.cfg.ID)
	return m
}

// SetKey replaces the gossip encryption key and contacts the seeds immediately. Use it when the node receives the
// farm's key after startup. The node also accepts messages that are encrypted with one of the other keys.
func (g *Gossip) SetKey(key []byte, others ...[]byte) error {
	if err := checkKey(key); err != nil {
		return err
	}

	g.updateMu.Lock()
	defer g.updateMu.Unlock()

	isChanged := !bytes.Equal(g.keyring.GetPrimaryKey(), key)
	wanted := append([][]byte{key}, others...)
	var err error
	for _, k := range wanted {
		err = errors.Join(err, g.keyring.AddKey(k))
	}
	if isChanged {
		err = errors.Join(err, g.keyring.UseKey(key))
	}
	for _, k := range slices.Clone(g.keyring.GetKeys()) {
		if !slices.ContainsFunc(wanted, func(w []byte) bool { return bytes.Equal(w, k) }) {
			err = errors.Join(err, g.keyring.RemoveKey(k))
		}
	}
	if err != nil {
		return fmt.Errorf("set gossip key: %w", err)
	}

	if isChanged {
		chans.Notify(g.keyChanged)
	}
	return nil
}

// lacksKey reports whether this node still has its placeholder key, which no member accepts.
func (g *Gossip) lacksKey() bool { return bytes.Equal(g.keyring.GetPrimaryKey(), g.placeholder) }

// UpdateSelf applies the change function to this node's member entry and announces the result, without waiting for
// delivery. Changes to ID and BootID are ignored. The state must be Joining, Active or Draining.
func (g *Gossip) UpdateSelf(change func(*member.Member)) error {
	g.updateMu.Lock()
	defer g.updateMu.Unlock()

	m := g.Self()
	change(&m)
	m.ID = g.cfg.ID
	m.BootID = g.cfg.BootID
	changed, err := g.setSelf(m)
	if err != nil || !changed {
		return err
	}

	if list := g.list.Load(); list != nil {
		_ = list.UpdateNode(time.Nanosecond) // the timeout is intentional: do not wait for the broadcast
		chans.Notify(g.selfChanged)
	}
	return nil
}

func (g *Gossip) broadcastSelf() {
	g.updateMu.Lock()
	defer g.updateMu.Unlock()
	if list := g.list.Load(); list != nil {
		_ = list.UpdateNode(time.Nanosecond)
	}
}

// Leave sets this node's state to Draining, so that all members remove it from the ring. The node continues to gossip.
//
// If there are other live members, Leave blocks for two gossip intervals while the announcement is sent. If the node
// stopped sooner, memberlist's leave message would replace the queued announcement.
func (g *Gossip) Leave(ctx context.Context) error {
	if err := g.UpdateSelf(func(m *member.Member) { m.State = member.Draining }); err != nil {
		return err
	}

	if g.isAlone() {
		return nil
	}
	if err := sleep.For(ctx, 2*g.cfg.Timings.GossipInterval); err != nil {
		return fmt.Errorf("leave the ring: %w", err)
	}
	return nil
}

// Remove removes a Gone member from the ring without waiting for HoldDown. It marks the member as Left and broadcasts
// the change. Members in other states are not affected. A removed node rejoins when it restarts.
func (g *Gossip) Remove(id string) {
	if g.table.markLeft(id) {
		g.announceDeparture(id)
		g.recordChange()
	}
}

const (
	udpPings     = 5
	pingInterval = 500 * time.Millisecond // much shorter than the ping timeout
)

// RespondsOverUDP reports whether any of the members responds to a UDP ping. It sends up to five pings, round-robin.
// This detects a blocked UDP port, which gossip's TCP fallback would hide. It returns false unless Run is active.
func (g *Gossip) RespondsOverUDP(ctx context.Context, members ...member.Member) bool {
	list := g.list.Load()
	if list == nil || len(members) == 0 {
		return false
	}

	responded := make(chan struct{}, 1)
	for attempt := 0; attempt < udpPings && ctx.Err() == nil; attempt++ {
		go func() { // exits within Timings.ProbeTimeout
			if ping(list, members[attempt%len(members)]) == nil {
				chans.Notify(responded)
			}
		}()

		select {
		case <-responded:
			return true
		case <-time.After(pingInterval):
		}
	}

	return false
}

func ping(list *memberlist.Memberlist, m member.Member) error {
	address, err := netip.ParseAddrPort(m.GossipAddr)
	if err != nil {
		return err
	}
	_, err = list.Ping(m.ID, net.UDPAddrFromAddrPort(address))
	return err
}

// setSelf stores this node's member entry and reports whether its encoded metadata changed.
func (g *Gossip) setSelf(m member.Member) (changed bool, err error) {
	meta, err := encodeMeta(m, g.padding)
	if err != nil {
		return false, fmt.Errorf("encode this node's metadata: %w", err)
	}
	before := g.meta.Swap(&meta)
	g.table.update(m, time.Now())
	g.recordChange()
	return before == nil || !bytes.Equal(*before, meta), nil
}

// recordChange schedules a notification on Changed. It does not block.
func (g *Gossip) recordChange() {
	g.version.Add(1)
	chans.Notify(g.changes)
}

// firstRepeat and secondRepeat are the delays, in gossip intervals, after which a node announces its metadata again.
//
// The repeats work around a bug in memberlist v0.7.0, which can drop a queued broadcast when another of the same length
// is added. The delays give the queue time to empty. Each node also pads its metadata to a random length to avoid the
// bug.
const firstRepeat, secondRepeat = 5, 25

// runTimers runs periodic tasks until ctx is done. It sends debounced notifications on Changed, expires absent members,
// and repeats this node's announcement.
func (g *Gossip) runTimers(ctx context.Context) {
	t := g.cfg.Timings
	debounce := time.NewTimer(0)
	expiry := time.NewTimer(0)
	repeat := time.NewTimer(jitter(secondRepeat * t.GossipInterval))
	defer debounce.Stop()
	defer expiry.Stop()
	defer repeat.Stop()
	debounce.Stop()

	repeatedOnce := true
	var latest time.Time // deadline for notifying Changed; zero if nothing is pending
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.changes:
			if latest.IsZero() {
				latest = time.Now().Add(t.DebounceMax)
			}
			debounce.Reset(min(t.Debounce, time.Until(latest)))
			continue // skip expireMembers, which is too slow to run on every change
		case <-debounce.C:
			latest = time.Time{}
			chans.Notify(g.changed)
			if err := g.saveAddresses(); err != nil {
				g.log.LogAttrs(ctx, slog.LevelWarn, "cannot save member addresses", slog.Any("error", err))
			}
		case <-g.selfChanged:
			repeatedOnce = false
			repeat.Reset(jitter(firstRepeat * t.GossipInterval))
		case <-repeat.C:
			g.broadcastSelf()
			if !repeatedOnce {
				repeatedOnce = true
				repeat.Reset(jitter((secondRepeat - firstRepeat) * t.GossipInterval))
			}
		case <-expiry.C:
		}

		g.expireMembers(expiry)
	}
}

// jitter returns a random duration between d/2 and 3d/2.
func jitter(d time.Duration) time.Duration { return d/2 + rand.N(d) }

// expireMembers expires the members whose hold-down has elapsed. It then sets the timer for the next expiry, if any.
func (g *Gossip) expireMembers(timer *time.Timer) {
	changed, next := g.table.expire(time.Now())
	if changed {
		g.ringHashes.forget(g.table.has)
		g.recordChange()
	}

	if next.IsZero() {
		timer.Stop()
		return
	}
	timer.Reset(time.Until(next))
}

package transfer

import (
	"fmt"
	"log/slog"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/farm/peers"
	"github.com/pullonce/pullonce/ring"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/certs"
	"github.com/pullonce/pullonce/transfer/tracker"
)

// fixedMembers implements Members with a static member list. The first member is the local node.
type fixedMembers struct {
	Members
	all     []member.Member
	byID    map[string]member.Member
	view    *ring.View
	lookups int
}

func (f *fixedMembers) View() *ring.View        { return f.view }
func (f *fixedMembers) Others() []member.Member { return f.all[1:] }
func (f *fixedMembers) Version() uint64         { return 1 }

func (f *fixedMembers) Lookup(id string) (member.Member, bool) {
	f.lookups++
	m, ok := f.byID[id]
	return m, ok
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// newManager creates a Manager without starting it. Its farm has the given number of members, with the IDs n0, n1 and
// so on.
func newManager(tb testing.TB, size int, disk *baddisk.Disk) (_ *Manager, farm *fixedMembers) {
	farm = &fixedMembers{byID: map[string]member.Member{}}
	for i := range size {
		m := member.Member{ID: fmt.Sprint("n", i), PeerAddr: "host:1", State: member.Active, Egress: true}
		farm.all = append(farm.all, m)
		farm.byID[m.ID] = m
	}
	farm.view = ring.NewBuilder(64).Update(farm.all)

	cfg := Default()
	log := slog.New(slog.DiscardHandler)
	cfg.Self = farm.all[0]
	identity := must(must(certs.New()).Identity(cfg.Self.ID, peers.ProtocolGRPC))
	network := must(peers.New(peers.Config{Self: cfg.Self}, identity, peers.Options{}, log))
	tb.Cleanup(network.Close)

	storeConfig := blobstore.Default(tb.TempDir())
	storeConfig.Syscalls = disk
	store := must(blobstore.Open(storeConfig, log))
	tb.Cleanup(func() { _ = store.Close() })

	owners := must(tracker.New(tracker.Config{Self: cfg.Self}, tracker.Deps{Peers: network, Members: farm}, log))
	return must(New(cfg, Deps{Store: store, Peers: network, Tracker: owners, Members: farm}, log)), farm
}

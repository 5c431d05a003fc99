package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func TestTheAddressOfAMemberKeepsNoNodeFromStarting(t *testing.T) {
	t.Parallel()
	log := slog.New(slog.DiscardHandler)
	cfg := gossip.Default()
	cfg.ID, cfg.BootID, cfg.PeerAddr, cfg.Listen = "self", "boot", "10.0.0.1:5947", "127.0.0.1:0"
	cfg.Ask = func(context.Context, string, []byte) (string, []byte, error) {
		return "", nil, errors.New("nobody answers")
	}
	open := func(id string) *gossip.Gossip {
		own := cfg
		own.ID = id
		g, err := gossip.New(own, log)
		if err != nil {
			t.Fatal(err)
		}
		return g
	}
	for _, address := range []string{"[fe80::1%a 10.0.0.2:0 b]:5946", "[fe80::1%a]b]:5946"} { // the zone of an address can be any text
		g, attacker := open("self"), open("attacker")
		if err := attacker.UpdateSelf(func(m *member.Member) { m.GossipAddr = address }); err != nil {
			t.Fatal(err)
		}
		g.Answer("attacker", attacker.Answer("", nil))
		dir := t.TempDir()
		newDirectory(g, 16, dir, func([]string) bool { return true }, func(string) bool { return true }, log) // stores the addresses

		next := cfg
		next.KnownPeers = readKnownAddresses(dir)
		if _, err := gossip.New(next, log); err != nil {
			t.Errorf("gossip.New() at the start after a member has announced %q = %v; want no error", address, err)
		}
	}
}

// A node without `join` that has missed a revocation finds its farm only by the stored addresses.
func TestMembersOfAStolenTokenCannotReplaceTheAddressesOfTrustedNodes(t *testing.T) {
	t.Parallel()
	var members []member.Member
	for i := range maxKnownAddresses {
		members = append(members, member.Member{ID: fmt.Sprintf("0-%08x", i), State: member.Active, GossipAddr: fmt.Sprintf("10.0.1.%d:5946", i)})
	}
	voter := member.Member{ID: "voter", State: member.Active, GossipAddr: "10.0.0.2:5946"}
	k := knownAddresses{
		dir: t.TempDir(), log: slog.New(slog.DiscardHandler),
		isFarm: func([]string) bool { return true }, isTrusted: func(id string) bool { return id == voter.ID },
	}
	k.store(append(members, voter), "self")
	if got := readKnownAddresses(k.dir); len(got) != maxKnownAddresses || !slices.Contains(got, voter.GossipAddr) {
		t.Errorf("readKnownAddresses() = %v; want %d addresses, with %s", got, maxKnownAddresses, voter.GossipAddr)
	}
}

// A voter asks only 128 join servers at once before it sends the key of the CA. Members choose their addresses.
func TestSilentMembersCannotGetBeforeTheSeeds(t *testing.T) {
	t.Parallel()
	cfg := gossip.Default()
	cfg.ID, cfg.BootID, cfg.PeerAddr, cfg.Listen = "self", "boot", "10.0.0.1:5947", "127.0.0.1:0"
	cfg.Ask = func(context.Context, string, []byte) (string, []byte, error) {
		return "", nil, errors.New("nobody answers")
	}
	g, err := gossip.New(cfg, slog.New(slog.DiscardHandler))
	dir := t.TempDir()
	if err := errors.Join(err, os.WriteFile(filepath.Join(dir, addressesFile), []byte("10.0.0.8:5946\n10.0.0.9:5946\n10.0.0.2:5946\n"), 0o600)); err != nil {
		t.Fatal(err)
	}
	own := &farmTrust{seeds: []string{"10.0.0.9:5946"}, dir: dir, gossip: g}
	if got, want := own.joinAddresses(), []string{"10.0.0.9:5946", "10.0.0.8:5946", "10.0.0.2:5946"}; !slices.Equal(got, want) {
		t.Errorf("joinAddresses() = %v; want %v: the seeds, and then the stored addresses in their order", got, want)
	}
}

package node

import (
	"log/slog"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/google/renameio/v2"

	"github.com/pullonce/pullonce/internal/farm/member"
)

const (
	// addressesFile is the file in the data directory with the gossip addresses of other members.
	addressesFile = "peers"
	// maxKnownAddresses bounds the stored addresses: a few live members are enough to find the others.
	maxKnownAddresses = 64
)

// readKnownAddresses returns the gossip addresses of the members that an earlier run has known. The node also joins by them. So the
// first node of a farm, which has no `join`, finds its farm again after a restart. Without a readable file it returns none.
func readKnownAddresses(dir string) []string {
	raw, err := os.ReadFile(filepath.Join(dir, addressesFile))
	if err != nil {
		return nil // as at the first start
	}
	return slices.DeleteFunc(strings.Fields(string(raw)), func(address string) bool {
		_, err := netip.ParseAddrPort(address)
		return err != nil
	})
}

// knownAddresses stores the gossip addresses of other members on disk. One goroutine uses it at a time.
type knownAddresses struct {
	dir    string
	stored []string
	// isFarm reports whether the ids of the live members show that this node has reached its farm.
	isFarm func(live []string) bool
	// isTrusted reports whether a node is trusted.
	isTrusted func(id string) bool
	log       *slog.Logger
}

// store writes the addresses of the live members other than self to disk if they have changed. Unless isFarm accepts the live
// members, it keeps the old addresses. The node needs them to find its farm: after it has missed a revocation, its old gossip key
// reaches only the revoked node, and others that have missed it too. store logs an error.
func (k *knownAddresses) store(members []member.Member, self string) {
	var trusted, ordinary []string
	live := []string{self}
	for _, m := range members {
		if m.ID == self || !m.Alive() || m.GossipAddr == "" {
			continue
		}
		live = append(live, m.ID)
		if k.isTrusted(m.ID) {
			trusted = append(trusted, m.GossipAddr)
		} else {
			ordinary = append(ordinary, m.GossipAddr)
		}
	}
	addresses := slices.Concat(trusted, ordinary) // a thief with a token can add enough members to fill the list
	addresses = addresses[:min(len(addresses), maxKnownAddresses)]
	if len(addresses) == 0 || slices.Equal(addresses, k.stored) || len(k.stored) > 0 && !k.isFarm(live) {
		return
	}
	text := strings.Join(addresses, "\n") + "\n"
	if err := renameio.WriteFile(filepath.Join(k.dir, addressesFile), []byte(text), 0o644); err != nil {
		k.log.Warn("addresses of members not stored", slog.Any("error", err))
		return
	}
	k.stored = addresses
}

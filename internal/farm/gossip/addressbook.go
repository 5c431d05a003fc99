package gossip

import (
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"

	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/dirguard"
)

// maxKnownAddresses limits the size of the address book. It can be small, because one live member is enough to find the
// others.
const maxKnownAddresses = 16

// An addressBook persists a sample of current and former members' gossip addresses.
type addressBook struct {
	guard dirguard.Guard
	path  string // if empty, nothing is saved

	mu        sync.Mutex
	addresses []string
}

func openAddressBook(path string, guard dirguard.Guard) *addressBook {
	return &addressBook{guard: guard, path: path, addresses: ReadAddresses(path)}
}

// ReadAddresses returns the gossip addresses in a Config.AddressFile, or nil if the file is unreadable.
func ReadAddresses(path string) []string {
	raw, err := os.ReadFile(path)
	if err != nil {
		return nil // treat as a first start
	}
	return slices.DeleteFunc(strings.Fields(string(raw)), func(address string) bool {
		_, err := netip.ParseAddrPort(address)
		return err != nil
	})
}

// list returns the addresses. The caller must not change them.
func (b *addressBook) list() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.addresses
}

// update stores the addresses of the first maxKnownAddresses live members. Older addresses fill any remaining space, so
// that a partitioned node can find its farm again. Only one goroutine may call update.
func (b *addressBook) update(live []member.Member) error {
	old := b.list()
	var addresses []string
	for _, address := range slices.Concat(gossipAddresses(live), old) {
		if len(addresses) < maxKnownAddresses && !slices.Contains(addresses, address) {
			addresses = append(addresses, address)
		}
	}
	if slices.Equal(addresses, old) {
		return nil
	}

	b.mu.Lock()
	b.addresses = addresses
	b.mu.Unlock()

	if b.path == "" {
		return nil
	}
	return b.guard.WriteFile(b.path, []byte(strings.Join(addresses, "\n")+"\n"), 0o644)
}

package node

import (
	"path/filepath"

	"github.com/pullonce/pullonce/internal/farm/gossip"
)

// addressesFile is the file in the data directory with the gossip addresses of other members.
const addressesFile = "peers"

// readKnownAddresses returns the gossip addresses of the members that the node with this data directory has known.
func readKnownAddresses(dir string) []string {
	return gossip.ReadAddresses(filepath.Join(dir, addressesFile))
}

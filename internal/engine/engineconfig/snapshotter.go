package engineconfig

import "errors"

// The snapshotter of p2pengine, as the configuration of containerd names it.
const (
	// Snapshotter is the name of the proxy plugin, and of Docker's storage driver.
	Snapshotter = "pullonce"
	// SnapshotterSocket is the socket on which p2pengine serves containerd.
	SnapshotterSocket = "/run/p2pengine/snapshotter.sock"
	// SnapshotterDir holds all layers and containers of the snapshotter. containerd must see it, and its mounts, under
	// the same path.
	SnapshotterDir = "/var/lib/p2pengine"
)

// OriginalLayers says whether the snapshotter also gives the engine the original of each layer that it mounts. The zero
// value skips them under CRI, and keeps them for all other clients of containerd. A pointer to it implements
// pflag.Value.
type OriginalLayers string

// The values of OriginalLayers.
const (
	KeepOriginals OriginalLayers = "keep" // a pull waits for them, so that save and push work
	SkipOriginals OriginalLayers = "skip" // they are never fetched
)

// Set parses the value of a flag.
func (o *OriginalLayers) Set(text string) error {
	value := OriginalLayers(text)
	if value != KeepOriginals && value != SkipOriginals {
		return errors.New("must be \"keep\" or \"skip\"")
	}
	*o = value
	return nil
}

func (o *OriginalLayers) String() string { return string(*o) }

// Type returns the placeholder for the help of a flag.
func (*OriginalLayers) Type() string { return "keep|skip" }

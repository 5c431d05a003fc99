package engineconfig

import "errors"

// Name and paths of the p2pengine snapshotter in containerd's configuration.
const (
	// Snapshotter is the name of the proxy plugin, and of Docker's storage driver.
	Snapshotter = "pullonce"
	// SnapshotterSocket is the socket on which p2pengine serves containerd.
	SnapshotterSocket = "/run/p2pengine/snapshotter.sock"
	// SnapshotterDir holds the snapshotter's layers and containers. The directory and its mounts must be visible to
	// containerd at the same path.
	SnapshotterDir = "/var/lib/p2pengine"
)

// OriginalLayers controls whether the engine downloads an image's original layers in addition to the unpacked layers
// that the snapshotter mounts. The zero value means SkipOriginals for CRI and KeepOriginals for other containerd
// clients. *OriginalLayers implements pflag.Value.
type OriginalLayers string

// The values of OriginalLayers.
const (
	KeepOriginals OriginalLayers = "keep" // pulls wait for the originals, so that save and push work
	SkipOriginals OriginalLayers = "skip" // the originals are never fetched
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

// Type returns the placeholder shown in the flag's help text.
func (*OriginalLayers) Type() string { return "keep|skip" }

package snapshotter

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"time"

	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/atomicfile"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

const (
	// farmTimeout is the timeout for requesting the farm ID from the node. It is short because container startup waits
	// for the response.
	farmTimeout = 2 * time.Second
	// Timeout and polling interval for confirmAll, which waits for the current farm to unpack layers that came from a
	// previous farm.
	confirmTimeout, confirmPollInterval = time.Minute, 500 * time.Millisecond
)

const removeAdvice = "remove all containers and images that use the layer"

var errLayerMismatch = errors.New("the layer differs from this farm's copy and may be forged: " + removeAdvice)

// A record is the content of a snapshot's farm.json file. It stores how the layer was requested and which farm unpacked
// it.
type record struct {
	Query p2pengineapi.LayerQuery `json:"query"`
	Layer p2pengineapi.Layer      `json:"layer"`
}

func writeRecord(dir string, r record) error {
	raw, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(dir, recordName), raw, 0o600)
}

func readRecord(dir string) (r record, err error) {
	raw, err := os.ReadFile(filepath.Join(dir, recordName))
	if err == nil {
		err = json.Unmarshal(raw, &r)
	}
	return r, err
}

// A farmCheck protects new snapshots from layers forged by a compromised server. After a compromise, the operator
// replaces the tokens, which creates a new farm, but hosts still have the layers that the old farm unpacked. Unpacking
// is deterministic, so the new farm can verify such a layer by unpacking it again.
//
// The check runs whenever a snapshot is created on top of the layer. Checking only during pulls would not be enough,
// because containerd reuses existing layers by chain ID without calling Prepare, and cannot be forced to unpack them
// again.
type farmCheck struct {
	file string // path of the file that caches the node's last known farm ID
	node Node
}

// check ensures that every mounted layer in dirs was produced or verified by the node's current farm. It returns nil if
// the farm ID is not known yet.
func (f *farmCheck) check(ctx context.Context, dirs []string) error {
	records := map[string]record{}
	for _, dir := range dirs {
		if _, err := os.Stat(filepath.Join(dir, imageName)); isMissing(err) {
			continue // no EROFS image, so the engine unpacked and verified this layer itself
		}

		r, err := readRecord(dir)
		if err != nil {
			return fmt.Errorf("cannot determine which farm unpacked a layer: %s: %w", removeAdvice, err)
		}
		records[dir] = r
	}
	if len(records) == 0 {
		return nil
	}

	farm := f.current(ctx)
	if farm == "" {
		return nil
	}

	maps.DeleteFunc(records, func(_ string, r record) bool { return r.Layer.Farm == farm })
	return f.confirmAll(ctx, records)
}

// current returns the ID of the node's farm. If the node is down, it returns the last known ID, so that containers can
// still start.
func (f *farmCheck) current(ctx context.Context) string {
	ctx, cancel := context.WithTimeout(ctx, farmTimeout)
	defer cancel()

	last, _ := os.ReadFile(f.file) // does not exist until the node first responds
	farm, err := f.node.Farm(ctx)
	if err != nil || farm == "" {
		return string(last)
	}

	if farm != string(last) { // a failed write is retried on the next call
		_ = atomicfile.Write(f.file, []byte(farm), 0o600)
	}
	return farm
}

// confirmAll waits until the current farm has confirmed every layer in records, which is keyed by snapshot directory.
// Each attempt requests all remaining layers, so that the servers unpack them in parallel.
func (f *farmCheck) confirmAll(ctx context.Context, records map[string]record) error {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()

	for {
		var last error
		for dir, r := range records {
			err := f.confirm(ctx, dir, r)
			if err == nil {
				delete(records, dir)
				continue
			}

			last = fmt.Errorf(
				"layer %s of %s was unpacked by another farm, or before this farm's tokens were replaced: %w",
				r.Query.Digest, r.Query.Image, err)
			if errors.Is(err, errLayerMismatch) {
				return last
			}
		}

		if last == nil || sleep.For(ctx, confirmPollInterval) != nil {
			return last
		}
	}
}

// confirm verifies a mounted layer by requesting it from the node again and comparing the digests. If they match, it
// records the current farm in the snapshot's farm.json. If they differ, it returns errLayerMismatch.
func (f *farmCheck) confirm(ctx context.Context, dir string, r record) error {
	layer, body, err := openLayer(ctx, f.node, r.Query)
	if err != nil {
		return fmt.Errorf("this farm has not verified the layer yet: try again, or %s: %w", removeAdvice, err)
	}
	_ = body.Close()
	if layer.Digest != r.Layer.Digest || layer.DiffID != r.Layer.DiffID {
		return errLayerMismatch
	}
	return writeRecord(dir, record{Query: r.Query, Layer: layer})
}

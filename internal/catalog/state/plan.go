package state

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"iter"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// WarmKeys is the key prefix for warm images, which hosts keep in their caches. Keys have the form
// "warm/REPOSITORY@DIGEST ID". Every member may read these settings.
const WarmKeys = "warm/"

// KeepKeys is the key prefix for images that stay warm indefinitely. Keys have the form "keep/NAME".
const KeepKeys = "keep/"

// BlockKeys is the key prefix for blocked images. Keys have the form "block/DIGEST". Every member may read these
// settings.
const BlockKeys = "block/"

// PinHistoryKeys is the key prefix for pin histories. Keys have the form "pins/REPOSITORY:TAG". Each value is a JSON
// array of imageapi.Push, with the newest entry first.
const PinHistoryKeys = "pins/"

// CollectionKey is the key of the setting that records the last scheduled garbage collection. All replicas must agree
// that it is not user data (see View.Written), so it has a prefix that every release treats as expendable.
const CollectionKey = RunningKeys + "collection"

// BackupKey is the key of the setting that records the last successful backup. Like CollectionKey, it is not user data.
const BackupKey = RunningKeys + "backup"

// PinRecordKeys is the key prefix for what was known when each pin was set. Keys have the form "pinned/REPOSITORY:TAG".
const PinRecordKeys = "pinned/"

// RunningKeys is the key prefix for images used by running containers. Keys have the form "running/REPOSITORY@DIGEST
// PLATFORM". Nodes write these settings automatically.
const RunningKeys = "running/"

// A Plan holds the catalog data that every node watches: pins and warm, blocked and imported images.
type Plan struct {
	Hash   []byte // hash of the plan's content
	Pins   []Pin
	Warms  []Setting // settings with the prefix WarmKeys
	Blocks []Setting // settings with the prefix BlockKeys
	// Imports lists the sorted paths of the repositories that hold imported images.
	Imports []string
}

// Plan fetches the current Plan from the leader or a majority of the voters. known is the hash of the caller's cached
// Plan. If the Plan is unchanged, only Hash is set in the result. Plan returns catalog.ErrNoQuorum if neither responds.
func (query Reader) Plan(ctx context.Context, known []byte) (Plan, error) {
	res, err := query(ctx, &catalogpb.Query{Kind: catalogpb.Query_KIND_PLAN, KnownHash: known}, false)
	if err != nil {
		return Plan{}, err
	}

	plan := Plan{Hash: res.GetValue(), Imports: res.GetNames()}
	for _, p := range res.GetPins() {
		d, err := oci.ParseDigest(p.GetDigest())
		if err != nil {
			return Plan{}, fmt.Errorf("read pin: %w", err)
		}
		plan.Pins = append(plan.Pins, Pin{p.GetName(), d, fromNanos(p.GetUntil())})
	}

	for _, s := range res.GetSettings() {
		list := &plan.Warms
		if strings.HasPrefix(s.GetKey(), BlockKeys) {
			list = &plan.Blocks
		}
		*list = append(*list, Setting{Key: s.GetKey(), Value: s.GetValue()})
	}

	return plan, nil
}

// queryPlan stores the Plan and its hash in res. It omits the Plan if the hash equals q.KnownHash.
func queryPlan(v View, q *catalogpb.Query, res *catalogpb.QueryResult) {
	plan := &catalogpb.QueryResult{}
	for p := range v.Pins() {
		plan.Pins = append(plan.Pins, p.message())
	}
	for _, keys := range []string{WarmKeys, BlockKeys} {
		for s := range v.Settings(keys, "") {
			plan.Settings = append(plan.Settings, &catalogpb.Setting{Key: s.Key, Value: s.Value})
		}
	}
	plan.Names = v.imports()

	hash := sha256.Sum256(marshal(plan))
	res.Found = true
	res.Value = hash[:]
	if !bytes.Equal(hash[:], q.GetKnownHash()) {
		res.Pins = plan.GetPins()
		res.Settings = plan.GetSettings()
		res.Names = plan.GetNames()
	}
}

func (v View) imports() (paths []string) {
	next := v.Repositories(oci.ImportPaths, 1)
	for len(next) > 0 && strings.HasPrefix(next[0], oci.ImportPaths) {
		paths = append(paths, next[0])
		next = v.Repositories(next[0], 1)
	}
	return paths
}

// PlanHash returns the hash of the view's Plan.
func (v View) PlanHash() []byte {
	res := &catalogpb.QueryResult{}
	queryPlan(v, nil, res)
	return res.GetValue()
}

func (p Pin) message() *catalogpb.Pin {
	return &catalogpb.Pin{Name: p.Name, Digest: p.Digest.String(), Until: toNanos(p.Until)}
}

// Pins yields all pins, sorted by name.
func (v View) Pins() iter.Seq[Pin] {
	return func(yield func(Pin) bool) {
		for p := range v.s.pins.all() {
			if !yield(p.pin()) {
				return
			}
		}
	}
}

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

// WarmKeys is the key prefix of the settings that list the images that hosts keep in their caches. It is followed by
// "REPOSITORY@DIGEST", a space and an ID. Unlike other settings, these are readable by every member.
const WarmKeys = "warm/"

// KeepKeys is the key prefix of the settings that list the images that stay warm indefinitely. It is followed by a
// name.
const KeepKeys = "keep/"

// BlockKeys is the key prefix of the settings that list blocked images. It is followed by a digest. Every member may
// read these settings.
const BlockKeys = "block/"

// RunningKeys is the key prefix of the settings that list the images of running containers. It is followed by
// "REPOSITORY@DIGEST", a space and a platform. Nodes write these settings automatically.
const RunningKeys = "running/"

// A Plan is the part of the catalog that every node watches and acts on.
type Plan struct {
	Hash   []byte // hash of the plan's content
	Pins   []Pin
	Warms  []Setting // settings with the prefix WarmKeys
	Blocks []Setting // settings with the prefix BlockKeys
	// Imports lists the sorted paths of the repositories that hold imported images.
	Imports []string
}

// Plan returns all pins, warm images and blocks from the leader. If their hash equals known, the result has only that
// hash. It returns catalog.ErrNoQuorum if no leader responds.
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

// queryPlan stores the Plan's hash in res, and also its content unless q has the same hash.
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
	res.Found, res.Value = true, hash[:]
	if !bytes.Equal(hash[:], q.GetKnownHash()) {
		res.Pins, res.Settings, res.Names = plan.GetPins(), plan.GetSettings(), plan.GetNames()
	}
}

// imports returns Plan.Imports.
func (v View) imports() (paths []string) {
	next := v.Repositories(oci.ImportPaths, 1)
	for len(next) > 0 && strings.HasPrefix(next[0], oci.ImportPaths) {
		paths = append(paths, next[0])
		next = v.Repositories(next[0], 1)
	}
	return paths
}

// PlanHash returns the Plan.Hash of this content.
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

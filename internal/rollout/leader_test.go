package rollout

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// The number of warm-up jobs that pushes can start is limited, so that an operator can always add a job manually.
func TestAutomaticWarmupsLeaveRoomForManualJobs(t *testing.T) {
	catalog := state.NewMachine()
	add := func(i uint64, automatic bool) error {
		image := oci.Image{
			Repository: oci.Repository{Upstream: "farm.internal", Path: "app"},
			Digest:     oci.FromBytes(oci.SHA256, fmt.Append(nil, i)),
		}
		do, err := decideWarmupJob(catalog.View(), warmupJob{Image: image, Automatic: automatic}, automatic)
		if err == nil {
			catalog.Apply(&raft.Log{Index: i, Data: state.Command{Do: do}.Marshal()})
		}
		return err
	}

	const tags = 5000
	var err error
	for i := uint64(1); i < tags && err == nil; i++ {
		err = add(i, true)
	}
	if !errors.Is(err, imageapi.ErrRefused) {
		t.Errorf("adding up to %d automatic warm-up jobs returned %v; want ErrRefused", tags, err)
	}

	if err := add(tags, false); err != nil {
		t.Errorf("adding a manual warm-up job failed: %v", err)
	}
}

func TestFullBlocklistAllowsUnblockingManifest(t *testing.T) {
	catalog := state.NewMachine()
	digest := func(i uint64) oci.Digest { return oci.FromBytes(oci.SHA256, fmt.Append(nil, i)) }

	var err error
	for i := uint64(1); i < 10000 && err == nil; i++ {
		var do []state.Action
		b := imageapi.Block{Digest: digest(i), Manifests: []oci.Digest{digest(0)}}
		if do, err = decideBlock(catalog.View(), change{Block: b}); err == nil {
			catalog.Apply(&raft.Log{Index: i, Data: state.Command{Do: do[0]}.Marshal()})
		}
	}
	if !errors.Is(err, imageapi.ErrRefused) {
		t.Fatalf("blocking an image with a full blocklist returned %v; want ErrRefused", err)
	}

	if _, err := decideBlock(catalog.View(), change{Block: imageapi.Block{Digest: digest(1)}}); err != nil {
		t.Errorf("removing a manifest from an entry of a full blocklist failed: %v", err)
	}

	larger := imageapi.Block{Digest: digest(1), Manifests: []oci.Digest{digest(0), digest(2)}}
	if _, err := decideBlock(catalog.View(), change{Block: larger}); !errors.Is(err, imageapi.ErrRefused) {
		t.Errorf("adding a manifest to an entry of a full blocklist returned %v; want ErrRefused", err)
	}
}

// Merging two host selectors must select every host that either one selects, so that a rollback reaches every engine
// that preloaded the image.
func TestJoinHostsCoversBothSelectors(t *testing.T) {
	for _, c := range [][3]string{
		{"", "a", "a"},
		{"b,a", "zone=x,a", "a,b,zone=x"},
		{"10%", "50%", "50%"},
		{"50%", "10%", "50%"},
		{"50%", "a", "all"},
		{"all", "a", "all"},
	} {
		if got := joinHosts(c[0], c[1]); got != c[2] {
			t.Errorf("joinHosts(%q, %q) = %q; want %q", c[0], c[1], got, c[2])
		}
	}
}

// Removals never expire, so the plan must give up the oldest to leave room for warm-up jobs (P4).
func TestRecordRemovalMovesOldestToLog(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		catalog := state.NewMachine()
		digest := func(i int) oci.Digest { return oci.FromBytes(oci.SHA256, fmt.Append(nil, i)) }
		var parts []oci.Digest
		for i := range 1000 {
			parts = append(parts, digest(-1-i))
		}

		index := uint64(0)
		for i := range 10 {
			image := oci.Image{Repository: oci.Repository{Upstream: oci.DockerHub, Path: "a/b"}, Digest: digest(i)}
			for _, do := range recordRemoval(catalog.View(), image, parts) {
				index++
				catalog.Apply(&raft.Log{Index: index, Data: state.Command{Do: do}.Marshal()})
			}
			time.Sleep(time.Second)
		}

		var got []oci.Digest
		for _, r := range parsePlan(state.Plan{Warms: slices.Collect(catalog.View().Settings("", ""))}).Removals {
			got = append(got, r.image.Digest)
		}
		if want := []oci.Digest{digest(6), digest(7), digest(8), digest(9)}; !slices.Equal(got, want) {
			t.Errorf("removals in the plan = %v; want the last four, %v", got, want)
		}

		if catalog.View().Written() {
			t.Error("Written() = true; want false, so that a farm that only caches can replace all of its servers")
		}

		var entries [][]byte
		for s := range catalog.View().Settings(removalLogKeys, "") {
			entries = append(entries, s.Value)
		}
		got = nil
		for _, r := range parseRemovalLog(entries) {
			got = append(got, r.image.Digest)
		}
		want := []oci.Digest{digest(0), digest(1), digest(2), digest(3), digest(4), digest(5)}
		if !slices.Equal(got, want) {
			t.Errorf("removals in the log = %v; want the first six, %v", got, want)
		}
	})
}

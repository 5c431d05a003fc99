package rollout

import (
	"errors"
	"fmt"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// Warm-up jobs that are triggered by pushes cannot fill the plan, so an operator can still add a job.
func TestWarmupLimitReservesOperatorCapacity(t *testing.T) {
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
		t.Errorf("decideWarmupJob after up to %d automatic jobs = %v; want ErrRefused", tags, err)
	}

	if err := add(tags, false); err != nil {
		t.Errorf("decideWarmupJob for a manual job = %v; want nil", err)
	}
}

func TestFullBlocklistAllowsUnblockingManifest(t *testing.T) {
	catalog := state.NewMachine()
	digest := func(i uint64) oci.Digest { return oci.FromBytes(oci.SHA256, fmt.Append(nil, i)) }

	var err error
	for i := uint64(1); i < 10000 && err == nil; i++ {
		var do []state.Action
		b := imageapi.Block{Digest: digest(i), Manifests: []oci.Digest{digest(0)}}
		if do, err = decideBlock(catalog.View(), b, nil); err == nil {
			catalog.Apply(&raft.Log{Index: i, Data: state.Command{Do: do[0]}.Marshal()})
		}
	}
	if !errors.Is(err, imageapi.ErrRefused) {
		t.Fatalf("decideBlock with a full blocklist = %v; want ErrRefused", err)
	}

	if _, err := decideBlock(catalog.View(), imageapi.Block{Digest: digest(1)}, nil); err != nil {
		t.Errorf("removing a manifest from an existing block: decideBlock = %v; want nil", err)
	}

	larger := imageapi.Block{Digest: digest(1), Manifests: []oci.Digest{digest(0), digest(2)}}
	if _, err := decideBlock(catalog.View(), larger, nil); !errors.Is(err, imageapi.ErrRefused) {
		t.Errorf("adding a manifest to an existing block: decideBlock = %v; want ErrRefused", err)
	}
}

// The joined selector must cover both inputs, so that a rollback reaches every engine that preloaded the image.
func TestJoinHosts(t *testing.T) {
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

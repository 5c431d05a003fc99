package rollout

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// A pinRecord holds what was known when a tag was pinned and cannot be derived later. The catalog stores it as a
// setting, in JSON, until the pin has ended and the tag has been looked up (see endedpins.go). A pin may have no
// record, which is the same as an empty one.
type pinRecord struct {
	// Public lists the digests that the upstream supplied without credentials when the tag was pinned to them, newest
	// first. Earlier digests remain listed, because a rollback may return to one that the upstream has deleted.
	Public []oci.Digest `json:"public,omitempty"`
	// RolledBack lists the digests that rollbacks have left, newest first. Pinning one of them removes it.
	RolledBack []oci.Digest `json:"rolled_back,omitempty"`
}

func pinRecordKey(tag oci.Image) string { return state.PinRecordKeys + tag.ByTag().String() }

// parsePinRecord decodes a pin's record. It returns an empty record if the data is missing or corrupt.
func parsePinRecord(raw []byte) pinRecord {
	var record pinRecord
	if json.Unmarshal(raw, &record) != nil {
		return pinRecord{}
	}
	return record
}

// readPinRecord asks the leader for the record of a pinned tag.
func readPinRecord(ctx context.Context, c *catalog.Catalog, tag oci.Image) (pinRecord, error) {
	raw, err := c.Setting(ctx, pinRecordKey(tag), false)
	return parsePinRecord(raw), err
}

// updatePinRecord returns the action that updates the record of a tag that q pins to image.Digest.
func updatePinRecord(v catalog.View, image oci.Image, q change) catalog.Action {
	record := parsePinRecord(v.Setting(pinRecordKey(image)))
	if old, isHeld := heldPin(v, image); old.Digest.IsZero() || isHeld { // the record belongs to a pin that has ended
		record = pinRecord{}
	}

	if slices.Contains(q.Public, image) {
		record.Public = withNewest(record.Public, image.Digest)
	}
	for _, left := range q.RolledBack {
		if left.ByTag() == image.ByTag() && !left.Digest.IsZero() {
			record.RolledBack = withNewest(record.RolledBack, left.Digest)
		}
	}
	record.RolledBack = without(record.RolledBack, image.Digest)

	raw, _ := json.Marshal(record) //nolint:errchkjson // it has only digests
	return catalog.SetSetting{Key: pinRecordKey(image), Value: raw}
}

// checkNotRolledBack returns imageapi.ErrRefused if image's tag is pinned, and a rollback has left image.Digest. The
// registry's tag still points to that digest, so a retried deployment would otherwise pin the faulty version again.
func (o *Operator) checkNotRolledBack(ctx context.Context, p *imagePlan, image oci.Image) error {
	if pin, isPinned := p.Pins[image.ByTag()]; !isPinned || pin.Held || pin.Name == image {
		return nil
	}

	record, err := readPinRecord(ctx, o.deps.Catalog, image)
	if err == nil && slices.Contains(record.RolledBack, image.Digest) {
		return fmt.Errorf("%w: the registry's tag still points to a version that was rolled back: "+
			"publish a new version, or deploy this one again as %s", imageapi.ErrRefused, image)
	}
	return err
}

// withNewest puts d at the front of digests, and keeps at most maxPinHistory of them.
func withNewest(digests []oci.Digest, d oci.Digest) []oci.Digest {
	digests = slices.Insert(without(digests, d), 0, d)
	return digests[:min(len(digests), maxPinHistory)]
}

func without(digests []oci.Digest, d oci.Digest) []oci.Digest {
	return slices.DeleteFunc(digests, func(other oci.Digest) bool { return other == d })
}

// WasPinnedAsPublic reports whether pin's image was public when the pin was set.
func WasPinnedAsPublic(v catalog.View, pin catalog.Pin) bool {
	return slices.Contains(parsePinRecord(v.Setting(state.PinRecordKeys+pin.Name)).Public, pin.Digest)
}

// IsPinnedAsPublic reports whether d is part of an image in repo that was public when it was pinned. It implements
// mirror.Pins, and works only on servers.
func (p *Pins) IsPinnedAsPublic(ctx context.Context, repo oci.Repository, d oci.Digest) (bool, error) {
	for _, pin := range p.KnownPins() {
		if pin.Name.Repository != repo || !p.isPartOf(pin.Name.Digest, d) {
			continue
		}

		record, err := readPinRecord(ctx, p.pinsDeps.Catalog, pin.Name)
		if err != nil || slices.Contains(record.Public, pin.Name.Digest) {
			return err == nil, err
		}
	}
	return false, nil
}

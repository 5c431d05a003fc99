package rollout

import (
	"encoding/json"
	"fmt"
	"slices"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// maxBlockBytes limits the size of all blocks in the plan.
const maxBlockBytes = maxPlanBytes / 2

// A blocklist holds the farm's blocks, sorted by digest. The catalog stores each one as a setting, in JSON.
type blocklist []imageapi.Block

func blockKey(d oci.Digest) string { return state.BlockKeys + d.String() }

func parseBlocks(settings []catalog.Setting) (blocks blocklist) {
	for _, s := range settings {
		if b := (imageapi.Block{}); json.Unmarshal(s.Value, &b) == nil {
			blocks = append(blocks, b)
		}
	}
	return blocks
}

func blocksIn(v catalog.View) blocklist {
	return parseBlocks(slices.Collect(v.Settings(state.BlockKeys, "")))
}

// check returns an *auth.DeniedError if any of the digests is blocked in repo. The error includes the operator's reason
// but omits the blocked image's name, to avoid disclosing it to the client.
func (l blocklist) check(repo oci.Repository, digests ...oci.Digest) error {
	for _, b := range l {
		for _, d := range digests {
			if b.Covers(oci.Image{Repository: repo, Digest: d}) {
				message := fmt.Sprintf("%s is blocked in this farm: %s", d, b.Reason)
				return &auth.DeniedError{Message: message, Blocked: true}
			}
		}
	}
	return nil
}

// checkImage returns an error if the image or any of its platforms is blocked. The farm does not pin or warm such an
// image, although clients can still pull its other platforms. If the manifest is unreadable, only the image's own
// digest is checked.
func (l blocklist) checkImage(read manifestReader, image oci.Image) error {
	if len(l) == 0 {
		return nil
	}
	digests := []oci.Digest{image.Digest}
	if mediaType, raw, err := read(image.Digest); err == nil && oci.IsIndexType(mediaType) {
		listed, _ := choosePlatforms(raw, nil) // ignore errors: clients cannot pull from an invalid index
		digests = append(digests, listed...)
	}
	return l.check(image.Repository, digests...)
}

func (l blocklist) covering(image oci.Image) blocklist {
	return slices.DeleteFunc(slices.Clone(l), func(b imageapi.Block) bool { return !b.Covers(image) })
}

// decideBlock returns the catalog actions that store q.Block. The actions also remove the pins and warm-up jobs for
// q.Ended and for any other image that the block covers.
func decideBlock(v catalog.View, q change) ([]catalog.Action, error) {
	b := q.Block
	raw, err := json.Marshal(b)
	if err != nil {
		return nil, err
	}

	// Unblocking one manifest of an index stores a smaller block, which must work even if the blocklist is full.
	old := v.Setting(blockKey(b.Digest))
	if len(raw) > len(old) && settingBytes(v, state.BlockKeys) > maxBlockBytes {
		return nil, fmt.Errorf("%w: too many images are blocked", imageapi.ErrRefused)
	}

	actions := []catalog.Action{q.recordedBlock(catalog.SetSetting{Key: blockKey(b.Digest), Value: raw})}
	isEnded := func(image oci.Image) bool { return b.Covers(image) || slices.Contains(q.Ended, image.ByDigest()) }
	for pin := range v.Pins() {
		if name, err := oci.ParseImage(pin.Name); err == nil && isEnded(name.At(pin.Digest)) {
			actions = append(actions, catalog.Unpin{Name: pin.Name})
		}
	}

	for _, w := range warmupJobsIn(v, state.WarmKeys) {
		if isEnded(w.Image) {
			actions = append(actions, catalog.SetSetting{Key: w.key()})
		}
	}

	return actions, nil
}

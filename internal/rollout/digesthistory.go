package rollout

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// digestSelection returns the filter for a request that names one digest without a tag, and reports whether q is such a
// request. A deployer must name the repository, because permissions depend on it.
func (o *Operator) digestSelection(q imageapi.Request) (f audit.Filter, ok bool) {
	if len(q.Images) != 1 {
		return f, false
	}

	var err error
	f.Image, f.ShortDigest, err = o.ParseSelection(q.Images[0])
	hasDigest := !f.Image.Digest.IsZero() || f.ShortDigest != ""
	isAllowed := q.User == "" || f.Image.Repository != oci.Repository{}
	return f, err == nil && hasDigest && isAllowed && f.Image.Tag == ""
}

// digestHistory returns the pushes and pins of the digest that f selects, under all of its names, newest first. It
// returns oci.ErrNotFound if there are none.
func (o *Operator) digestHistory(ctx context.Context, text string, f audit.Filter) ([]imageapi.Push, error) {
	if err := o.checkServer(); err != nil {
		return nil, err
	}
	v, err := o.deps.Catalog.Latest(ctx)
	if err != nil {
		return nil, err
	}

	history := slices.Concat(o.deps.Hosted.Pushes(v, f.MatchesImage), pinsOf(v, f.MatchesImage))
	if len(history) == 0 {
		return nil, fmt.Errorf("history of %s: %w", text, oci.ErrNotFound)
	}
	slices.SortStableFunc(history, func(a, b imageapi.Push) int { return b.Time.Compare(a.Time) })
	history = history[:min(len(history), imageapi.MaxListed)]

	seen := map[oci.Image]bool{}
	for i, entry := range history {
		image := entry.Name.At(entry.Digest)
		pin, isPinned := v.Pin(entry.Name.String())
		current := pin.Digest
		if o.kindOf(image) == imageapi.Hosted {
			_, exists := v.Manifest(image.Repository.Path, image.Digest)
			history[i].Removed = !exists
			if tag, _ := v.Tag(image.Repository.Path, image.Tag); !isPinned {
				current = tag.Digest
			}
		}

		history[i].Current = current == image.Digest && !seen[image]
		history[i].Blocked = o.checkBlocked(ctx, image) != nil
		seen[image] = true
	}
	return history, nil
}

// pinsOf returns the entries of all pin histories whose image matches.
func pinsOf(v catalog.View, matches func(oci.Image) bool) (pins []imageapi.Push) {
	for s := range v.Settings(state.PinHistoryKeys, "") {
		tag, err := oci.ParseImage(strings.TrimPrefix(s.Key, state.PinHistoryKeys))
		for _, pin := range parsePinHistory(s.Value) {
			if err == nil && matches(tag.At(pin.Digest)) {
				pin.Name = tag
				pins = append(pins, pin)
			}
		}
	}
	return pins
}

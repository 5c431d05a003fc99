package rollout

import (
	"context"
	"fmt"
	"strings"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// replacements returns the tags that importing the given images would move to a different digest. It does not query
// upstreams.
func (o *Operator) replacements(ctx context.Context, names []oci.Image) (found []imageapi.Replacement, _ error) {
	deps := o.deps
	v, err := deps.Catalog.Latest(ctx)
	if err != nil {
		return nil, err
	}

	cached := map[oci.Image]oci.Digest{}
	for _, r := range invokeAll(ctx, o.client, o.members(isServer), callListTagged, &rolloutpb.ListRequest{}) {
		for _, i := range decodeImages(r.member.ID, r.reply.GetImages()) {
			cached[i.Name.ByTag()] = i.Name.Digest
		}
	}

	for _, name := range names {
		if name.Tag == "" {
			continue
		}

		r := imageapi.Replacement{Name: name, Kind: o.kindOf(name), Old: cached[name.ByTag()]}
		if stored, ok := v.Tag(deps.Hosted.StorageOf(name.Repository).Path, name.Tag); ok {
			r.Old = stored.Digest
			if r.Kind == imageapi.Cached {
				r.Kind = imageapi.Imported
			}
		}

		pin, isPinned := v.Pin(name.ByTag().String())
		if isPinned && pin.Digest != name.Digest {
			r.Old = pin.Digest
			r.Pinned = true
		} else if isPinned { // already pinned to this digest
			continue
		}

		if !r.Old.IsZero() && r.Old != name.Digest {
			found = append(found, r)
		}
	}

	return found, nil
}

// checkReplacements returns imageapi.ErrRefused if any replacement would move a pinned or hosted tag. The error lists
// the replacements.
func checkReplacements(all []imageapi.Replacement) error {
	var texts []string
	isProtected := false
	for _, r := range all {
		isProtected = isProtected || r.Pinned || r.Kind == imageapi.Hosted
		texts = append(texts, fmt.Sprintf("%s (%s)", r.Name.ByTag(), r.State()))
	}
	if !isProtected {
		return nil
	}

	const maxNamed = 100
	if len(texts) > maxNamed {
		texts = append(texts[:maxNamed], fmt.Sprintf("and %d more", len(texts)-maxNamed))
	}
	return fmt.Errorf("%w: use --replace to overwrite pinned or hosted tags, or --repair to restore only lost "+
		"content; the archive would replace %s", imageapi.ErrRefused, strings.Join(texts, ", "))
}

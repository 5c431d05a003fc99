package hosted

import (
	"fmt"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// CheckPins returns an error matching oci.ErrDenied if action would change a pinned tag or delete part of a pinned
// image. It must be called on the leader; see catalog.Observer.
func (r *Registry) CheckPins(v catalog.View, action catalog.Action) error {
	switch do := action.(type) {
	case catalog.PutManifest:
		return r.checkTags(v, do.Repository, do.Descriptor.Digest, do.Tags...)
	case catalog.PutTag:
		return r.checkTags(v, do.Repository, do.Digest, do.Tag)
	case catalog.DeleteTag:
		return r.checkTags(v, do.Repository, oci.Digest{}, do.Tag)
	case catalog.DeleteManifest:
		return r.checkContent(v, do.Repository, do.Digest)
	case catalog.RemoveRepoLink:
		if !do.IfUnused {
			return r.checkContent(v, do.Repository, do.Digest)
		}
	}
	return nil
}

// checkTags returns an *auth.DeniedError if one of the tags is pinned at a digest other than d.
func (r *Registry) checkTags(v catalog.View, path string, d oci.Digest, tags ...string) error {
	for _, tag := range tags {
		if pin, pinned := v.Pin(r.repository(path).String() + ":" + tag); pinned && pin.Digest != d {
			return pinnedError(pin)
		}
	}
	return nil
}

// checkContent returns an *auth.DeniedError if the manifest or blob d is part of a pinned image in the repository.
func (r *Registry) checkContent(v catalog.View, path string, d oci.Digest) error {
	prefix := r.repository(path).String() + ":"
	for pin := range v.Pins() {
		if content := (map[oci.Digest]int64{}); strings.HasPrefix(pin.Name, prefix) {
			addContent(v, path, pin.Digest, content, func(*catalog.Manifest) bool { return true })
			if _, needed := content[d]; needed {
				return pinnedError(pin)
			}
		}
	}
	return nil
}

func pinnedError(pin catalog.Pin) error {
	until := ""
	if !pin.Until.IsZero() {
		until = " until " + pin.Until.Format(time.RFC3339)
	}
	return &auth.DeniedError{
		Message: fmt.Sprintf("%s is pinned at %s%s: run p2pctl unpin %[1]s to remove the pin",
			pin.Name, pin.Digest, until),
	}
}

package audit

import (
	"bytes"
	"encoding/json"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Filter selects events. An event must match every field that is set.
type Filter struct {
	ID      string
	Actions []Action // any of these
	// Image matches the events with an image that has the same repository, tag and digest. Each part is optional.
	Image oci.Image
	// User matches the actor's farm user or local user.
	User  string
	Since time.Time
	// Limit is the maximum number of events. The newest events are selected.
	Limit int
}

// Matches reports whether f selects e. It ignores f.Limit.
func (f Filter) Matches(e Event) bool {
	switch {
	case f.ID != "" && e.ID != f.ID:
		return false
	case len(f.Actions) > 0 && !slices.Contains(f.Actions, e.Action):
		return false
	case f.User != "" && e.Actor.User != f.User && e.Actor.LocalUser != f.User:
		return false
	case e.Time.Before(f.Since):
		return false
	}

	targetsDigest := !f.Image.Digest.IsZero() && e.Target == f.Image.Digest.String()
	return f.Image == oci.Image{} || targetsDigest || slices.ContainsFunc(e.Images, f.matchesImage)
}

func (f Filter) matchesImage(image oci.Image) bool {
	repositoryFits := f.Image.Repository == oci.Repository{} || image.Repository == f.Image.Repository
	tagFits := f.Image.Tag == "" || image.Tag == f.Image.Tag
	digestFits := f.Image.Digest.IsZero() || image.Digest == f.Image.Digest
	return repositoryFits && tagFits && digestFits
}

// Decoder returns a function that decodes the result of Event.Encode, and reports whether it is valid and matches f.
// The function rejects most other events without decoding them.
func (f Filter) Decoder() func(raw []byte) (Event, bool) {
	texts := []string{f.ID, f.User, f.Image.Digest.String()}
	if f.Image.Digest.IsZero() { // an event whose target is the digest may have no images
		texts = append(texts, f.Image.Repository.Path, f.Image.Tag)
	}

	var required [][]byte
	for _, text := range texts {
		quoted, _ := json.Marshal(text) //nolint:errchkjson // a string always encodes
		required = append(required, quoted[1:len(quoted)-1])
	}

	return func(raw []byte) (e Event, ok bool) {
		for _, text := range required {
			if !bytes.Contains(raw, text) {
				return e, false
			}
		}
		if json.Unmarshal(raw, &e) != nil {
			return e, false
		}
		return e, f.Matches(e)
	}
}

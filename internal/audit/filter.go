package audit

import (
	"bytes"
	"encoding/json"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A Filter selects events. An event must match every field that is set.
type Filter struct {
	ID      string
	Actions []Action // any of these
	// Image matches the events with an image that has the same repository, tag and digest. Each part is optional.
	Image oci.Image `json:"-"`
	// ShortDigest requires the image's digest to begin with these hex digits.
	ShortDigest string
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

	if f.Image == (oci.Image{}) && f.ShortDigest == "" {
		return true
	}

	// A block applies to its digest in every repository.
	d, err := oci.ParseDigest(e.Target)
	targetsDigest := err == nil && f.digits() != "" && f.MatchesImage(f.Image.At(d))
	return targetsDigest || slices.ContainsFunc(e.Images, f.MatchesImage)
}

// digits returns the hex digits with which a matching digest must begin.
func (f Filter) digits() string {
	if f.Image.Digest.IsZero() {
		return f.ShortDigest
	}
	return f.Image.Digest.Hex()
}

// MatchesImage reports whether image matches f.Image and f.ShortDigest.
func (f Filter) MatchesImage(image oci.Image) bool {
	repositoryFits := f.Image.Repository == oci.Repository{} || image.Repository == f.Image.Repository
	tagFits := f.Image.Tag == "" || image.Tag == f.Image.Tag
	digestFits := f.digits() == "" || strings.Contains(image.Digest.String(), ":"+f.digits())
	return repositoryFits && tagFits && digestFits
}

// requiredTexts returns groups of texts. An encoded event can match f only if it contains a text from each group.
func (f Filter) requiredTexts() (groups [][][]byte) {
	add := func(prefix string, ends ...string) {
		var group [][]byte
		for _, end := range ends {
			group = append(group, []byte(prefix+end))
		}
		if len(group) > 0 {
			groups = append(groups, group)
		}
	}

	add("", f.ID)
	add("", f.digits())
	isNamed := f.Image.Repository != oci.Repository{} && f.digits() == "" // a block may have a digest but no images
	if isNamed && f.Image.Tag != "" {
		add(f.Image.ByTag().String(), "@", `"`)
	} else if isNamed {
		add(f.Image.Repository.String(), ":", "@", `"`)
	}
	if f.User != "" {
		quoted, _ := json.Marshal(f.User) //nolint:errchkjson // a string always encodes
		add(`user":`, string(quoted))     // also the end of "local_user"
	}

	var actions []string
	for _, action := range f.Actions {
		actions = append(actions, string(action))
	}
	add(`action":"`, actions...)
	return groups
}

func containsRequired(raw []byte, groups [][][]byte) bool {
	for _, group := range groups {
		if !slices.ContainsFunc(group, func(text []byte) bool { return bytes.Contains(raw, text) }) {
			return false
		}
	}
	return true
}

// Decoder returns a function that decodes the result of Event.Encode, and reports whether it is valid and matches f.
// The function rejects most other events without decoding them.
func (f Filter) Decoder() func(raw []byte) (Event, bool) {
	required := f.requiredTexts()
	return func(raw []byte) (Event, bool) {
		if !containsRequired(raw, required) {
			return Event{}, false
		}

		var e Event
		if json.Unmarshal(raw, &e) != nil {
			return e, false
		}
		return e.asOf(time.Now()), f.Matches(e)
	}
}

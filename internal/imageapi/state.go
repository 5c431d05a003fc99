package imageapi

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// A State describes why the farm keeps or rejects an image.
type State struct {
	// Text is the KEPT column of p2pctl image ls, such as "kept warm". It is empty for an ordinary image.
	Text        string `json:"text,omitempty"`
	Blocked     bool   `json:"blocked,omitempty"`
	BlockReason string `json:"block_reason,omitempty"`
	// Pinned indicates that the image's tag is pinned to this digest, and PinnedElsewhere that it is pinned to another
	// digest. Held indicates that the pin is temporary; see Pin.Held.
	Pinned          bool `json:"pinned,omitempty"`
	PinnedElsewhere bool `json:"pinned_elsewhere,omitempty"`
	Held            bool `json:"held,omitempty"`
}

// States returns the state of each image in r.Images, in the same order.
func (r Result) States() []State {
	pins := map[oci.Image]Pin{}
	for _, pin := range r.Pins {
		pins[pin.Name.ByTag()] = pin
	}

	states := make([]State, len(r.Images))
	for i, image := range r.Images {
		at := slices.IndexFunc(r.Blocks, func(b Block) bool { return b.Covers(image.Name) })
		if at >= 0 {
			states[i] = State{Text: "blocked", Blocked: true, BlockReason: r.Blocks[at].Reason}
		} else {
			states[i] = stateOf(image, pins)
		}
	}
	return states
}

// stateOf returns the state of an image that is not blocked. The keys of pins are tags.
func stateOf(image Image, pins map[oci.Image]Pin) State {
	pin, hasPin := pins[image.Name.ByTag()]
	s := State{Pinned: hasPin && pin.Name == image.Name, Held: pin.Held}
	s.PinnedElsewhere = hasPin && !s.Pinned

	var reasons []string
	if image.Kind == Imported {
		reasons = append(reasons, Imported)
	}
	if s.Pinned {
		reasons = append(reasons, "pinned "+cmp.Or(pin.DescribeExpiry(), "indefinitely"))
	}

	switch {
	case len(reasons) > 0:
		s.Text = strings.Join(reasons, ", ")
	case image.Kept:
		s.Text = "kept warm"
	case !image.WarmUntil.IsZero():
		s.Text = "warm until " + FormatTime(image.WarmUntil)
	}
	return s
}

// DescribeExpiry returns a phrase such as "until 2027-01-05 21:00 UTC", or "" if the pin does not expire.
func (p Pin) DescribeExpiry() string {
	if p.Held {
		return "while a deployment runs"
	}
	if p.Until.IsZero() {
		return ""
	}
	return "until " + FormatTime(p.Until)
}

// FormatTime formats t in UTC with minute precision. It returns "" if t is zero.
func FormatTime(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format("2006-01-02 15:04 UTC")
}

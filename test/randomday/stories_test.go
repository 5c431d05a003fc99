package randomday

import (
	"testing"

	"github.com/pullonce/pullonce/test/testfarm"
)

// These stories combine commands with outages and changes at the registry in ways that have caused bugs (P6, P15). The
// model checks each pull, and the words "served" and "refused" exclude the model's exceptions.
func TestModelStories(t *testing.T) {
	for name, stories := range map[string][]string{
		"withdrawn tag": {
			"team/warmed: push; warm; delete; pull; outage; pull refused; pull refused host4; uplink",
			"team/hidden: push; warm; private; pull; outage; pull refused; pull refused host4; uplink",
			"team/kept: push; keep; delete; pull; outage; pull refused; pull refused host4; uplink",
			"team/unpinned: push; pin; unpin; delete; pull; outage; pull refused; pull refused host4; uplink",
			"team/opened: private; push; warm; public; delete; pull; wait; pull v1; outage; pull refused; uplink",
			"team/reverted: push; pull; private; push; keep; revert v1; wait; pull; outage; pull refused; uplink",
			"shared/warmed: private; push; warm; delete; pull; outage; pull refused host4; uplink",
		},
		"restored tag": {
			"team/kept: push; keep; delete; pull; restore; wait; outage; pull served; pull served host4; uplink",
			"shared/kept: private; push; keep; delete; pull; restore; wait; outage; pull served; uplink",
		},
		"removal spares public versions": {
			"team/warmed: push; pull; push; warm; outage; rm v1; pull v2 served host4; uplink",
			"team/kept: push; pull; keep; push; wait; outage; rm v1; pull served host4; uplink",
		},
		"removal ignores private versions": {
			"team/pinned: push; pull; private; push; pin v2; rm v1; pull v1 refused; pull v1 refused host4",
			"team/warmed: push; pull; private; push; warm; rm v1; pull v1 refused; pull v1 refused host4",
			"team/kept: push; pull; private; push; keep; rm v1; pull v1 refused; pull v1 refused host4",
		},
		"removal ignores unprotected versions": {
			"team/cached: push; pull; push; pull; exclusive; rm v2; pull v2 base refused; pull v2 base refused host4",
		},
		"layers become public again": {
			"team/warmed: push; pull; push; pull; outage; rm v1; uplink; warm; outage; pull served host4; uplink",
			"team/newer: push; pull; push; pull; outage; rm v1; uplink; push; keep; outage; pull served; uplink",
			"team/pinned: push; pull; push; pull; outage; rm v1; uplink; pin; outage; pull served host4; uplink",
			"team/opened: private; push; pull alice; public; warm; outage; pull served host4; uplink",
			"team/again: private; push; warm; public; warm; outage; pull served host4; uplink",
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				w := startWorld(t, 1)
				for _, story := range stories {
					w.runStory(story)
				}
			})
		})
	}
}

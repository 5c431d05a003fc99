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
		"removal ignores containers": {
			"team/index: push; pull; run v1; wait; private; rm v1; pull v1 refused; pull v1 refused host4",
			"team/platform: push; pull; run v1 manifest; wait; private; rm v1; pull v1 refused; pull v1 refused host4",
		},
		"removal spares other containers": {
			"team/app: push; pull; push; pull; run v2; wait; outage; rm v1; pull v2 served host4; uplink",
		},
		"ended pin": {
			"team/rolled: push; pull; push; pull; pin v1; outage; unpin; pull refused; pull refused host4; uplink",
			"team/corrected: push; pull; push; pull; pin v1; revert v1; unpin; outage; pull served host4; uplink",
			"team/digest: push; pull; pin; push; warm v2; pin v2; unpin; outage; pull served host4; uplink",
			"team/kept: push; keep; push; wait; pin v1; wait; outage; unpin; pull refused host4; uplink",
			"team/private: private; push; pin; delete; unpin; public; pull; pull v1; outage; pull refused; uplink",
			"team/current: push; pin; unpin; outage; pull served host4; uplink",
			"team/warmed: push; pull; pin; push; warm; unpin; outage; pull served host4; uplink",
		},
		"deferred lookup": {
			"team/late: push; pull; push; pin v1; revert v1; outage; unpin; uplink; wait; outage; pull served; uplink",
			"team/blocked: push; pull; push; pin v2; revert v1; block v2; wait; outage; pull served; uplink",
		},
		"polled tag": {
			"team/unkept: push; keep; push; wait; unkeep; outage; pull served host4; uplink",
			"team/blocked: push; keep; push; wait; block v2; outage; pull refused host4; uplink",
			"team/returned: push; keep; push; pull; revert v1; block v2; wait; outage; pull served; uplink",
			"team/deleted: push; keep; delete; wait; outage; pull refused; pin; pull served; uplink",
			"team/followed: push; pull; push; keep; private; pull; revert v1; wait; outage; pull refused; uplink",
		},
		"missed removal": {
			"team/app: push; warm; private; off host2; rm v1; on host2; pull v1 refused host2; pull v1 refused",
			"team/again: push; pull; rm v1; warm; replace host2; outage; pull served host2; uplink",
		},
		"exceptions": {
			"team/released: push; pull; push; keep; block v2; outage; rm v1; pull v2 host4; uplink",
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

// At the end of these stories, the oracle must not allow the tag to resolve to the listed versions.
func TestModelForbidsOutdatedVersions(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		w := startWorld(t, 1)
		for _, tc := range []struct {
			story     string
			user      string
			forbidden []int
		}{
			{"team/hidden: push; keep; wait; private; pull; outage; pull", anonymous, []int{1}},
			{"team/private: private; push; pull alice; push; pull alice host4; outage; pull alice", reader, []int{1}},
			{
				"team/opened: private; push; pull alice; public; keep; push; wait; push; wait; outage; pull",
				anonymous,
				[]int{1, 2},
			},
		} {
			r := w.runStory(tc.story)
			for _, number := range tc.forbidden {
				if r.tagAnswers(tc.user)[r.versions[number-1]] {
					t.Errorf("the oracle allows v%d after %q; want it forbidden", number, tc.story)
				}
			}
			w.changeFarm(step{verb: "uplink"})
		}
	})
}

package recorder

import (
	"maps"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
)

// challengeTTL is how long an unanswered challenge is reported. It is short because a wrong password looks the same.
const challengeTTL = 5 * time.Minute

// A challenge holds the times of the first and last 401 for a pinned tag since an engine last resolved that tag.
type challenge struct{ first, last time.Time }

// recordChallenge tracks whether the host's engine returns with credentials for a pinned tag. The caller holds r.mu.
func (r *Recorder) recordChallenge(q Request, response Response) {
	if !q.ForPin {
		return
	}

	r.expireChallenges()
	tag := q.Name.ByTag()
	if response.Result == pulls.OK {
		delete(r.challenges, tag)
	} else if response.NeedsCredentials {
		c, isRepeated := r.challenges[tag]
		c.last = time.Now()
		if !isRepeated {
			c.first = c.last
		}
		r.challenges[tag] = c
	}
}

// expireChallenges deletes the challenges that are older than challengeTTL. The caller holds r.mu.
func (r *Recorder) expireChallenges() {
	maps.DeleteFunc(r.challenges, func(_ oci.Image, c challenge) bool { return time.Since(c.last) >= challengeTTL })
}

// BypassedPins returns the number of pinned tags for which the host's engine has recently left a challenge unanswered.
// The engine may then have pulled another digest from the upstream. A successful request for the tag clears it.
func (r *Recorder) BypassedPins(isPinned func(tag oci.Image) bool) (count int) {
	r.mu.Lock()
	r.expireChallenges()
	challenges := maps.Clone(r.challenges)
	r.mu.Unlock()

	for tag, c := range challenges {
		isOverdue := time.Since(c.first) >= idleTimeout // engines first try anonymously, and need time to get a token
		if isOverdue && isPinned(tag) {
			count++
		}
	}
	return count
}

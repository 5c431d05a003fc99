package rollout

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

// maxLoggedDeployments limits the size of a deploymentLog.
const maxLoggedDeployments = 100

// A deploymentLog remembers when recent deployments began. The plan is not enough to find the latest deployment,
// because a failed deployment deletes its warm-up job, or never creates one. The zero value is an empty log.
type deploymentLog struct {
	mu    sync.Mutex
	began map[oci.Image]time.Time // by repository and digest
}

// startTimes returns when each image in p was last warmed, by repository and digest.
func startTimes(p *imagePlan) map[oci.Image]time.Time {
	times := map[oci.Image]time.Time{}
	for _, w := range p.WarmupJobs {
		keepLater(times, w.Image.ByDigest(), w.Since)
	}
	return times
}

func keepLater(times map[oci.Image]time.Time, image oci.Image, t time.Time) {
	if t.After(times[image]) {
		times[image] = t
	}
}

// addAttempt records that a deployment of the images is beginning.
func (l *deploymentLog) addAttempt(images []oci.Image) {
	now := time.Now()
	times := map[oci.Image]time.Time{}
	for _, image := range images {
		times[image.ByDigest()] = now
	}
	l.add(times)
}

// add merges times into the log, and drops the oldest entries if the log is full. It takes ownership of the map.
func (l *deploymentLog) add(times map[oci.Image]time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for image, t := range l.began {
		keepLater(times, image, t)
	}

	oldestFirst := slices.SortedFunc(maps.Keys(times), func(a, b oci.Image) int { return times[a].Compare(times[b]) })
	for _, image := range oldestFirst[:max(0, len(times)-maxLoggedDeployments)] {
		delete(times, image)
	}
	l.began = times
}

// Deployments returns when each image was last warmed, by repository and digest. It includes the recent deployments
// that have failed or expired since this node started. It does not contact other nodes.
func (o *Operator) Deployments() map[oci.Image]time.Time {
	times := startTimes(o.follower.latest().plan)

	log := &o.follower.deployments
	log.mu.Lock()
	defer log.mu.Unlock()
	for image, t := range log.began {
		keepLater(times, image, t)
	}
	return times
}

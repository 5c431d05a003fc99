package rollout

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// maxLoggedDeployments limits the size of a deploymentLog.
const maxLoggedDeployments = 100

// A deploymentLog remembers the recent deployments. The plan is not enough to find the latest deployment, because a
// failed deployment deletes its warm-up job, or never creates one. The zero value is an empty log.
type deploymentLog struct {
	mu   sync.Mutex
	jobs map[oci.Image]warmupJob // the latest job, by repository and digest
}

// addAttempt records the deployment of the images that q checks. It does nothing if q precedes no deployment.
func (l *deploymentLog) addAttempt(images []oci.Image, q *rolloutpb.HostRequest) {
	if q.GetWarmup() == nil {
		return
	}

	now := time.Now()
	var jobs []warmupJob
	for _, image := range images {
		jobs = append(jobs, warmupJob{
			Image:     image,
			Hosts:     decodeSelector(q.GetWarmup().GetHosts()),
			Platforms: q.GetPlatforms(),
			Since:     now,
			Until:     now.Add(time.Duration(q.GetWarmup().GetDurationNs())),
			Engine:    q.GetEngine(),
		})
	}
	l.add(jobs)
}

// add merges jobs into the log, and drops the oldest entries if the log is full.
func (l *deploymentLog) add(jobs []warmupJob) {
	l.mu.Lock()
	defer l.mu.Unlock()
	all := withLater(l.jobs, jobs)

	oldestFirst := slices.SortedFunc(maps.Keys(all), func(a, b oci.Image) int {
		return all[a].Since.Compare(all[b].Since)
	})
	for _, image := range oldestFirst[:max(0, len(all)-maxLoggedDeployments)] {
		delete(all, image)
	}
	l.jobs = all
}

// latest returns each image's latest job in the log or in p, by repository and digest.
func (l *deploymentLog) latest(p *imagePlan) map[oci.Image]warmupJob {
	l.mu.Lock()
	defer l.mu.Unlock()
	return withLater(l.jobs, p.WarmupJobs)
}

// withLater returns a copy of known in which each of the jobs has replaced any earlier job for its image.
func withLater(known map[oci.Image]warmupJob, jobs []warmupJob) map[oci.Image]warmupJob {
	all := map[oci.Image]warmupJob{}
	maps.Copy(all, known)
	for _, w := range jobs {
		if image := w.Image.ByDigest(); !w.Since.Before(all[image].Since) {
			all[image] = w
		}
	}
	return all
}

// Deployments returns when each image was last warmed, by repository and digest. It includes the recent deployments
// that have failed or expired since this node started. It does not contact other nodes.
func (o *Operator) Deployments() map[oci.Image]time.Time {
	times := map[oci.Image]time.Time{}
	for image, w := range o.follower.deployments.latest(o.follower.latest().plan) {
		times[image] = w.Since
	}
	return times
}

// currentDeployment returns the latest deployment of an image, and reports whether its job is in the plan. If it is
// not, the deployment has failed or is about to start. A deployment that has ended regularly is not found: it has
// expired, its keep rule is gone, or another version has replaced it.
func (o *Operator) currentDeployment(image oci.Image) (w warmupJob, isPlanned, found bool) {
	p := o.follower.latest().plan
	jobs := o.follower.deployments.latest(p)
	w, found = jobs[image.ByDigest()]
	if !found {
		return w, false, false
	}

	key := w.key()
	isSame := func(other warmupJob) bool { return other.Image.Digest == image.Digest && other.key() == key }
	if slices.ContainsFunc(p.WarmupJobs, isSame) {
		return w, true, true
	}

	for other, job := range jobs {
		if other.Repository == image.Repository && job.Since.After(w.Since) {
			return w, false, false
		}
	}
	return w, false, !w.Kept && !expired(w.Until)
}

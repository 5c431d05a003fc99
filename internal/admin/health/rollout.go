package health

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// pinExpiryNotice is how far in advance the operator is notified that a pin will expire.
const pinExpiryNotice = 24 * time.Hour

// checkEngine adds a warning for the most serious problem with the node's container engine, if there is one. It
// always reports tags that differ from their pins, because p2pengine does not correct all of them.
//
// Only these problems mark the farm as degraded: a broken proxy, an overridden block or redirect, an engine that
// bypasses the node while a tag is pinned, and outdated settings that can make pulls fail. A stale digest for a pinned
// tag is only a notice, because it is normal until a deployment reaches the host.
func (s *assessment) checkEngine(n *adminapi.NodeStatus) {
	e := n.Engine
	switch {
	case n.ProxyProblem != "":
		s.warn(adminapi.WarnEngine, n.ID, n.ProxyProblem)
	case n.OverrideProblem != "":
		s.warn(adminapi.WarnEngine, n.ID, n.OverrideProblem)
	case e.NoMirror && n.PinCount > 0:
		s.warn(adminapi.WarnEngine, n.ID, "the engine does not pull through Pullonce, so it ignores pins")
	case n.CertificateProblem != "":
		s.warn(adminapi.WarnEngine, n.ID, n.CertificateProblem)
	case n.SetupProblem != "":
		s.warn(adminapi.WarnEngine, n.ID, n.SetupProblem)
	case e.NoMirror:
		s.notify(adminapi.WarnEngine, n.ID, "the engine does not pull through Pullonce")
	case e.Error != "":
		s.notify(adminapi.WarnEngine, n.ID, "the engine is not responding to p2pengine: "+e.Error)
	case e.NoSnapshotter:
		s.notify(adminapi.WarnEngine, n.ID,
			"the engine does not use p2pengine as its snapshotter, so fast start has no effect")
	case e.MountError != "":
		s.notify(adminapi.WarnEngine, n.ID,
			"p2pengine cannot mount unpacked layers, so fast start has no effect: "+e.MountError)
	case e.NoTagList:
		s.notify(adminapi.WarnEngine, n.ID,
			"p2pengine cannot list the engine's images, so some tags may not follow their pins")
	}

	if len(e.MismatchedPins) > 0 {
		s.notify(adminapi.WarnTag, n.ID,
			"the engine's local tag has a different digest from the pinned image "+summarizeList(e.MismatchedPins))
	}
}

// checkKept warns if a server has no space for a pinned or running image. The farm is marked as degraded only if the
// image is pinned.
func (s *assessment) checkKept(n *adminapi.NodeStatus) {
	if len(n.ImagesWithoutSpace) == 0 {
		return
	}

	var digests []string
	for _, image := range n.ImagesWithoutSpace {
		digests = append(digests, image.Digest)
	}

	kind := "running"
	add := s.notify
	if n.ImagesWithoutSpace[0].Pinned {
		kind = "pinned"
		add = s.warn
	}

	add(adminapi.WarnImageSpace, n.ID,
		fmt.Sprintf("this server cannot keep a copy of the %s image %s: %s",
			kind, summarizeList(digests), n.ImagesWithoutSpace[0].Reason))
}

// summarizeList joins the first three texts with commas and appends a count of the rest.
func summarizeList(texts []string) string {
	const most = 3
	if len(texts) > most {
		return fmt.Sprintf("%s and %d more", strings.Join(texts[:most], ", "), len(texts)-most)
	}
	return strings.Join(texts, ", ")
}

// checkPinExpiry adds a notice if the next pin expires within pinExpiryNotice.
func (s *assessment) checkPinExpiry() {
	var next imageapi.PinExpiry
	for n := range s.statuses() {
		if n.ID == s.Self {
			next = n.NextPinExpiry
		}
	}

	if !next.At.IsZero() && next.At.Sub(s.CollectedAt) < pinExpiryNotice {
		s.notify(adminapi.WarnPin, "", fmt.Sprintf(
			"the pin to %s expires at %s, after which the tag may resolve to a different image",
			next.Digest, imageapi.FormatTime(next.At)))
	}
}

// checkBlocked warns about each blocked image that is still running in a container or is still tagged in an engine.
func (s *assessment) checkBlocked() {
	running, tagged := map[string][]string{}, map[string][]string{} // hosts by digest
	var digests []string
	for n := range s.statuses() {
		for _, d := range n.Engine.BlockedRunning {
			running[d] = append(running[d], n.ID)
			digests = append(digests, d)
		}
		for _, d := range n.Engine.BlockedTagged {
			tagged[d] = append(tagged[d], n.ID)
			digests = append(digests, d)
		}
	}

	slices.Sort(digests)
	for _, d := range slices.Compact(digests) {
		var facts []string
		if hosts := running[d]; len(hosts) > 0 {
			facts = append(facts, "runs on "+summarizeHosts(hosts))
		}
		if hosts := tagged[d]; len(hosts) > 0 {
			facts = append(facts, "is still tagged on "+summarizeHosts(hosts))
		}
		s.warn(adminapi.WarnBlocked, "", "the blocked image "+d+" "+strings.Join(facts, ", and "))
		s.adviseInspect(d)
	}
}

// checkOutdated adds a notice for each pinned tag whose earlier version is still running in containers.
func (s *assessment) checkOutdated() {
	all, outdated := map[string]int{}, map[string]int{} // host counts by digest
	for n := range s.statuses() {
		for d, runsEarlier := range n.Engine.OutdatedByPin {
			all[d]++
			if runsEarlier {
				outdated[d]++
			}
		}
	}

	for _, d := range slices.Sorted(maps.Keys(outdated)) {
		s.notify(adminapi.WarnOutdated, "",
			fmt.Sprintf("%d of %d hosts are running an older version of the pinned image %s", outdated[d], all[d], d))
		s.adviseInspect(d)
	}
}

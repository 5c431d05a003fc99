package adminapi

// Both p2pctl and the dashboard display the results of these methods. They use only fields that every release sends,
// so that p2pctl can call them on the response of an older node.

import (
	"fmt"
	"strings"
)

// Verdict returns one sentence about the farm's health, without the details that Warnings contains.
func (s *FarmStatus) Verdict() string {
	switch {
	case len(s.Warnings) == 0:
		return s.Summary
	case s.Degraded:
		return "The farm needs attention."
	}
	return "The farm works."
}

// CountProblems returns a phrase such as "1 warning and 2 notices", or "" if there are no problems.
func (s *FarmStatus) CountProblems() string {
	counts := map[string]int{}
	for _, w := range s.Warnings {
		if w.Degrades {
			counts["warning"]++
		} else {
			counts["notice"]++
		}
	}

	var phrases []string
	for _, noun := range []string{"warning", "notice"} {
		if counts[noun] > 0 {
			phrases = append(phrases, Plural(counts[noun], noun))
		}
	}
	return strings.Join(phrases, " and ")
}

// Saved returns the savings to show to an operator, in bytes. Unlike SavedBytes, it is 0 while the farm has fetched
// more than it has served, as it has after a warm-up.
func (t Traffic) Saved() int64 { return max(t.ServedBytes-t.UpstreamBytes, 0) }

// Describe returns the progress or the result of draining the named node.
func (d Drain) Describe(node string) string {
	switch {
	case d.Waiting != "":
		return "waiting until " + d.Waiting
	case d.Failed != "":
		return fmt.Sprintf("node %s stays in service: %s", node, d.Failed)
	case d.Drained:
		return fmt.Sprintf("node %s is out of service: its host can be shut down", node)
	}
	return fmt.Sprintf("node %s is in service", node)
}

// Plural formats a count and a noun, such as "1 blob" or "2 blobs".
func Plural(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

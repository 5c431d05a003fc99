package health

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// coverage returns one sentence for each group of hosts whose engines are set up alike, the largest group first. The
// sentences consist of fixed phrases, so other members can neither insert text nor make the list long.
func (s *assessment) coverage() (lines []string) {
	titles := map[string]string{"docker": "Docker", "containerd": "containerd", "podman": "Podman", "crio": "CRI-O"}
	const noEngine = "Pullonce cannot see a container engine"

	hosts := map[string][]string{} // by phrase
	for _, m := range s.Members {
		if m.Node == nil {
			continue
		}

		if m.Node.SeesNoEngine {
			hosts[noEngine] = append(hosts[noEngine], m.Label())
		}
		for engine, title := range titles {
			if c, ok := m.Node.Coverage[engine]; ok {
				phrase := describeCoverage(title, c)
				hosts[phrase] = append(hosts[phrase], m.Label())
			}
		}
	}

	phrases := slices.Sorted(maps.Keys(hosts))
	slices.SortStableFunc(phrases, func(a, b string) int { return len(hosts[b]) - len(hosts[a]) })
	for _, phrase := range phrases {
		slices.Sort(hosts[phrase])
		lines = append(lines, fmt.Sprintf("On %s, %s.", summarizeHosts(hosts[phrase]), phrase))
	}
	return lines
}

func describeCoverage(engine string, c imageapi.Coverage) string {
	if len(c.Unknown) > 0 {
		return "Pullonce cannot read the settings of " + engine
	}
	if !c.UsesFarm() {
		return engine + " is not set up to use the farm"
	}

	images := "images from all mirrored registries"
	if slices.Equal(slices.Concat(c.All, c.PublicOnly), []string{oci.DockerHub}) {
		images = "Docker Hub images"
	} else if len(c.None) > 0 {
		images = "images from some mirrored registries"
	}

	opening := engine + " is set up to use the farm "
	switch {
	case len(c.All) == 0:
		return opening + "only for public " + images
	case len(c.PublicOnly) > 0:
		return opening + "for public " + images + ", and for private images from some of them"
	case len(c.None) > 0:
		return opening + "only for " + images
	}
	return opening + "for " + images
}

// checkBypassed adds one notice about the listed registries that engines bypass. It skips hosts that checkEngine
// reports for not pulling through the node at all. The kind is not WarnEngine, because an alert fires on that kind and
// the bypass may be intended.
func (s *assessment) checkBypassed() {
	isInvalid := func(name string) bool { return oci.CheckUpstream(name) != nil }

	var registries, hosts []string
	for n := range s.statuses() {
		names := slices.DeleteFunc(slices.Clone(n.BypassedRegistries), isInvalid)
		if len(names) > 0 && !n.Engine.NoMirror {
			registries = append(registries, names...)
			hosts = append(hosts, n.ID)
		}
	}
	if len(hosts) == 0 {
		return
	}

	slices.Sort(registries)
	s.notify(adminapi.WarnUnmirrored, "", fmt.Sprintf("pulls from %s bypass the farm on %s",
		summarizeList(slices.Compact(registries)), summarizeHosts(hosts)))
	s.Warnings[len(s.Warnings)-1].Advice = defaultAdvice(adminapi.WarnEngine)
}

// checkOutdatedSetup adds one notice for each reason why hosts should run setup again. After an upgrade, the same
// reason applies to most hosts. The kind is the same as in checkBypassed, because pulls keep working.
func (s *assessment) checkOutdatedSetup() {
	hosts := map[string][]string{}
	for n := range s.statuses() {
		if n.SetupNotice != "" {
			hosts[n.SetupNotice] = append(hosts[n.SetupNotice], n.ID)
		}
	}

	for _, notice := range slices.Sorted(maps.Keys(hosts)) {
		reason, command, _ := strings.Cut(notice, ": ")
		s.notify(adminapi.WarnUnmirrored, "", reason+" on "+summarizeHosts(hosts[notice]))
		s.Warnings[len(s.Warnings)-1].Advice = adminapi.Truncate(command + " on each of these hosts")
	}
}

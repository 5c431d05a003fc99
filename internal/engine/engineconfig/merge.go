package engineconfig

import (
	"fmt"
	"slices"

	"github.com/dustin/go-humanize/english"

	"github.com/pullonce/pullonce/internal/oci"
)

// MergeRoutes applies MergeBuiltin to routes.
func MergeRoutes(routes []Route, listed []string) []Route {
	return MergeBuiltin(routes, listed, func(r *Route) *string { return &r.Registry })
}

// MergeBuiltin shortens a list of results for display. It merges the results for built-in registries that differ only
// in the registry's name, and gives the merged result a name such as "docker.io, ghcr.io and 11 more". Results for the
// listed registries (Mirror.Upstreams) stay separate, because the operator has added them and will look for their
// names. The exception is Docker Hub, which is always listed.
//
// The name function returns a pointer to the field that holds the registry's name.
func MergeBuiltin[T comparable](results []T, listed []string, name func(*T) *string) (merged []T) {
	builtin := append(oci.BuiltinUpstreams(), oci.DockerHubHost) // best-known registries first
	isAdded := func(registry string) bool { return registry != oci.DockerHub && slices.Contains(listed, registry) }
	builtin = slices.DeleteFunc(builtin, isAdded)

	names := map[T][]string{} // by result without its name
	for _, r := range results {
		registry := *name(&r)
		if !slices.Contains(builtin, registry) {
			merged = append(merged, r)
			continue
		}

		*name(&r) = ""
		if names[r] == nil {
			merged = append(merged, r)
		}
		names[r] = append(names[r], registry)
	}

	for i, r := range merged {
		if group := names[r]; group != nil {
			slices.SortFunc(group, func(a, b string) int { return slices.Index(builtin, a) - slices.Index(builtin, b) })
			*name(&merged[i]) = summarizeNames(group)
		}
	}
	return merged
}

// summarizeNames lists up to three names, or two names and the number of others.
func summarizeNames(names []string) string {
	if len(names) > 3 {
		names = []string{names[0], names[1], fmt.Sprintf("%d more", len(names)-2)}
	}
	return english.WordSeries(names, "and")
}

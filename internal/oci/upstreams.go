package oci

import (
	"path"
	"strings"
)

// BuiltinUpstreams returns the registries that a node mirrors by default. Because all upstreams share one store, each
// is trusted to say which digests a repository has. A registry is omitted if its tenants can make it proxy a server of
// their own, because that server would then speak for it.
func BuiltinUpstreams() []string {
	return []string{
		DockerHub, "ghcr.io", "quay.io", "registry.k8s.io", "registry.gitlab.com", "nvcr.io",
		"gcr.io", "us.gcr.io", "eu.gcr.io", "asia.gcr.io", "public.ecr.aws", "mcr.microsoft.com",
	}
}

// IsRegistryHost reports whether name can be the host of a registry on the internet, such as "ghcr.io" or
// "example.com:5000".
func IsRegistryHost(name string) bool {
	return strings.Contains(name, ".") && !strings.Contains(name, "/") && CheckPath(name) == nil
}

// IsUpstreamPattern reports whether the name of an upstream stands for many hosts, as "*.azurecr.io" does.
func IsUpstreamPattern(name string) bool { return strings.Contains(name, "*") }

// MatchUpstream returns the pattern among the names of upstreams that matches host, or "". A * matches within one DNS
// label. If several patterns match, the longest wins, and then the first.
func MatchUpstream(upstreams []string, host string) (pattern string) {
	if !IsRegistryHost(host) {
		return ""
	}
	asPath := func(name string) string { return strings.ReplaceAll(name, ".", "/") } // path.Match stops a * at a slash
	for _, name := range upstreams {
		if !IsUpstreamPattern(name) || len(name) <= len(pattern) {
			continue
		}
		if matches, _ := path.Match(asPath(name), asPath(host)); matches {
			pattern = name
		}
	}
	return pattern
}

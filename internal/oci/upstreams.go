package oci

import "strings"

// BuiltinUpstreams returns the registries that a node mirrors by default. Because all upstreams share one store, each
// is trusted to report which digests a repository contains. Registries that let tenants proxy their own servers are
// omitted, because those servers would inherit that trust.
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

package oci

import "strings"

// BuiltinUpstreams returns the registries that a node mirrors by default.
//
// All upstreams share one store, so the node must trust each of them to report truthfully which digests its
// repositories contain. Some registries can act as a proxy for a server that a tenant controls. The list omits them,
// because the node would have to trust that server too.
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

package oci

import "strings"

// BuiltinUpstreams returns the registries that a node mirrors by default.
//
// All upstreams share one store, so each must be trusted to report which digests its repositories contain. The list
// omits registries that let tenants proxy their own servers, because a tenant's server would gain the same trust.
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

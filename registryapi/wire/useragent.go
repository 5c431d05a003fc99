package wire

import (
	"slices"
	"strings"
)

// IsContainerdDocker reports whether a User-Agent header identifies Docker with the containerd image store.
func IsContainerdDocker(userAgent string) bool {
	return strings.HasPrefix(userAgent, "docker/") && strings.Contains(userAgent, "containerd-client/")
}

// IsContainerd reports whether a User-Agent header identifies containerd or one of its own clients, such as ctr.
func IsContainerd(userAgent string) bool { return strings.HasPrefix(userAgent, "containerd/") }

// engineProducts are the prefixes of the User-Agent headers of Docker, containerd, Podman and CRI-O.
var engineProducts = []string{"docker/", "containerd/", "containers/", "podman/", "libpod/", "cri-o/"}

// IsEngine reports whether a User-Agent header identifies a container engine.
func IsEngine(userAgent string) bool {
	return slices.ContainsFunc(engineProducts, func(product string) bool { return strings.HasPrefix(userAgent, product) })
}

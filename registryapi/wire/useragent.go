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
	return hasAnyPrefix(userAgent, engineProducts)
}

// SkipsKnownImages reports whether a User-Agent header identifies a client that ends a push, without checking the
// layers, if the registry has the manifest. crane and ko use go-containerregistry.
func SkipsKnownImages(userAgent string) bool {
	return strings.Contains(userAgent, "go-containerregistry") ||
		hasAnyPrefix(userAgent, []string{"kaniko/", "oras", "regclient/"})
}

// CopiesReferrers reports whether a User-Agent header identifies a tool that can copy an image with its referrers.
func CopiesReferrers(userAgent string) bool {
	return hasAnyPrefix(userAgent, []string{"oras", "regclient/"})
}

func hasAnyPrefix(text string, prefixes []string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(text, prefix) })
}

package wire

import "strings"

// IsContainerdDocker reports whether a User-Agent header identifies Docker with the containerd image store.
func IsContainerdDocker(userAgent string) bool {
	return strings.HasPrefix(userAgent, "docker/") && strings.Contains(userAgent, "containerd-client/")
}

// IsContainerd reports whether a User-Agent header identifies containerd or one of its own clients, such as ctr.
func IsContainerd(userAgent string) bool { return strings.HasPrefix(userAgent, "containerd/") }

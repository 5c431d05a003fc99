// Package version reports the program's release (String) and peer protocol version (Protocol).
//
// Release builds set the version with
//
//	-ldflags "-X github.com/pullonce/pullonce/internal/support/version.release=v1.2.3"
//
// Other builds use the version recorded by the Go toolchain.
package version

import "runtime/debug"

// Protocol is the peer protocol version that this program implements. Gossip advertises it as both the oldest and the
// newest supported version, so a release that raises it must keep advertising the previous one as the oldest.
const Protocol = 1

// release is set only by the linker.
var release string

// String returns the release set at link time. If none was set, it returns the module version recorded by the Go
// toolchain (with the suffix +dirty for a modified checkout), or "devel" if that is unavailable too.
func String() string {
	info, _ := debug.ReadBuildInfo()
	return choose(release, info)
}

func choose(release string, info *debug.BuildInfo) string {
	if release != "" {
		return release
	}
	if info == nil || info.Main.Version == "" || info.Main.Version == "(devel)" {
		return "devel"
	}
	return info.Main.Version
}

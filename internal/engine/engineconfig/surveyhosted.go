package engineconfig

import (
	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/internal/engine/etchosts"
)

const buildKitConfig = "/etc/buildkit/buildkitd.toml"

// outdatedHosted is like outdatedDocker for the settings for hosted images that belong to no single engine.
func (v surveyor) outdatedHosted() (problem, notice string) {
	var buildKit struct {
		Registry map[string]struct{ HTTP, Insecure bool }
	}
	file, _ := v.read(buildKitConfig)
	_, _ = toml.Decode(file.Text, &buildKit) // BuildKit does not start with an invalid file

	address := v.mirror.HostedAddress()
	if own := buildKit.Registry[address]; own.HTTP || own.Insecure {
		problem = "BuildKit can send passwords for " + address + " to an unverified address from DNS: " +
			"run sudo p2pctl setup --hosted, and use the node's certificate in " + buildKitConfig + "; see hosted.md"
	}

	name, nameErr := v.hostedName(OtherClients())
	hostsText, hostsErr := v.read(etchosts.Path)
	var proxied []string
	if v.hasAny(proxyDropInPath) {
		proxied = []string{"docker"}
	}

	switch {
	case nameErr != nil || hostsErr != nil || len(name.Clients) == 0:
	case name.Prefix != v.mirror.HostedPrefix && address != "":
		notice = "hosted images are set up as " + name.Prefix + " instead of " + v.mirror.HostedPrefix +
			": run sudo p2pctl setup --hosted"
	case name.needsLine(proxied...) && !name.isListedIn(hostsText.Text):
		notice = etchosts.Path + " no longer points " + name.Prefix + " at the node" +
			": run sudo p2pctl setup --hosted (or add --undo)"
	}
	return problem, notice
}

package main

import (
	"fmt"
	"io"
	"maps"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
)

// printBanner prints instructions for using the registry with Docker, unless p2pd runs unattended under systemd or in a
// pod.
func printBanner(w io.Writer, n *node.Node, cfg node.Config) {
	if os.Getenv(serviceVariable) == "" && !cfg.InPod {
		_, _ = io.WriteString(w, bannerText(n.Name(), clientAddress(n.RegistryAddresses()[0]), cfg))
	}
}

// serviceVariable is an environment variable that systemd sets for every service.
const serviceVariable = "INVOCATION_ID"

// bannerText returns p2pd's startup message, which lists the mirrored registries and explains how to use them with
// Docker. address is the registry address for local clients.
func bannerText(name, address string, cfg node.Config) string {
	defaultUpstream := cfg.Registry.Names.Default
	text := fmt.Sprintf("Pullonce node %s is mirroring %s at http://%s (data directory: %s).\n\n",
		name, defaultUpstream, address, cfg.DataDir)

	if defaultUpstream == oci.DockerHub {
		text += fmt.Sprintf(`To try it without changing Docker:

  docker pull %s/library/alpine

To use it as Docker's registry mirror, run sudo p2pctl setup docker.

If Docker has no other mirrors, insecure registries or custom CAs, you can edit
three files instead. Without the first two, the mirror weakens the certificate
checks of Docker 28 and later. Create /etc/docker/certs.d/docker.io/hosts.toml:

  [host."http://%[1]s"]
  capabilities = ["pull", "resolve"]
  [host."https://registry-1.docker.io"]
  capabilities = ["push"]
  [host."http://%[1]s/v2"]

Next, create /etc/docker/certs.d/_default/hosts.toml:

  [host."https://127.0.0.1:0"]
  capabilities = ["resolve"]

Finally, add this to /etc/docker/daemon.json:

  { "registry-mirrors": ["http://%[1]s"] }

Then reload Docker (systemctl reload docker) and pull images as usual.
On Docker 29.0 to 29.2, restart it instead: a reload breaks new containers.

`, address)
	}

	others := slices.Sorted(maps.Keys(cfg.Mirror.Upstreams))
	others = slices.DeleteFunc(others, func(name string) bool { return name == defaultUpstream })
	if len(others) > 0 {
		text += fmt.Sprintf("Other registries are available as %s/REGISTRY/…:\n\n  %s\n\n",
			address, strings.Join(others, "\n  "))
	}

	text += "To mirror another registry, set P2PD_UPSTREAMS=registry.example.com\nor add it to upstreams " +
		"in the configuration file.\n"
	return text + "\nPress Ctrl-C to stop.\n\n"
}

// clientAddress converts a listen address to one that local clients can dial, replacing 0.0.0.0 and [::] with
// 127.0.0.1.
func clientAddress(address string) string {
	a, err := netip.ParseAddrPort(address)
	if err != nil || !a.Addr().IsUnspecified() {
		return address
	}
	return net.JoinHostPort("127.0.0.1", fmt.Sprint(a.Port()))
}

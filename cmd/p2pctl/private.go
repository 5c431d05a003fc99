package main

import (
	"fmt"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// privateWarnings returns a warning for each pinned private image that engines would pull directly from the upstream.
func (a *app) privateWarnings(pinned imageapi.Result) string {
	// In a pod, containerd sends the pod's credentials to the node. Assume that if this host uses the proxy, all do.
	if inPod() || engineconfig.UsesProxy() {
		return ""
	}

	var out strings.Builder
	for _, i := range pinned.Images {
		if i.Private {
			out.WriteString("\n" + warningText(privateWarning(i.Name), useColour(a.stdout)))
		}
	}
	return out.String()
}

func privateWarning(image oci.Image) string {
	return fmt.Sprintf("%s is private. Docker and Podman do not send credentials to mirrors, so they bypass the pin "+
		"and pull from the upstream. For Docker, run p2pctl setup docker --proxy on each host. For any engine, add "+
		"the repository to upstreams.%s.shared, or use p2pctl warm %[1]s --pin --engine.",
		image.ByTag(), image.Repository.Upstream)
}

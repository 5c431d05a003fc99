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
	if inPod() { // containerd sends the pod's credentials to the node
		return ""
	}

	var out strings.Builder
	for _, i := range pinned.Images {
		if i.Private && !dockerSendsCredentials(i) {
			out.WriteString("\n" + warningText(privateWarning(i.Name), useColour(a.stdout)))
		}
	}
	return out.String()
}

// dockerSendsCredentials reports whether Docker sends its credentials to the node when pulling the image. It assumes
// that all hosts have the same proxy setting as this host.
func dockerSendsCredentials(i imageapi.Image) bool { return i.Bearer || engineconfig.UsesProxy() }

func privateWarning(image oci.Image) string {
	upstream := image.Repository.Upstream
	forDocker := "run p2pctl setup docker --proxy on each host"
	if upstream == oci.DockerHub { // Docker's classic image store supports mirrors only for Docker Hub
		forDocker += ", or set \"mirror_auth: bearer\" if Docker uses the classic image store"
	}
	return fmt.Sprintf("%s is private. Docker and Podman do not send credentials to mirrors, so they bypass the pin "+
		"and pull from the upstream. For Docker, %s. For any engine, add the repository to upstreams.%s.shared, "+
		"or use p2pctl warm %[1]s --pin --engine.", image.ByTag(), forDocker, upstream)
}

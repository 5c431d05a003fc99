package main

import (
	"io"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestPrivateImageWarningSuggestsRelevantFixes(t *testing.T) {
	imageAt := func(upstream string) oci.Image {
		return oci.Image{Repository: oci.Repository{Upstream: upstream, Path: "team/app"}, Tag: "1"}
	}
	for _, c := range []struct {
		image         imageapi.Image
		proxy, bearer bool
	}{
		{imageapi.Image{Name: imageAt("docker.io")}, false, false},
		{imageapi.Image{Name: imageAt("docker.io"), Private: true, Bearer: true}, false, false},
		{imageapi.Image{Name: imageAt("docker.io"), Private: true}, true, true},
		{imageapi.Image{Name: imageAt("ghcr.io"), Private: true}, true, false},
	} {
		a := &app{stdout: io.Discard}
		got := a.privateWarnings(imageapi.Result{Images: []imageapi.Image{c.image}})
		got = strings.Join(strings.Fields(got), " ")

		proxy, bearer := strings.Contains(got, "setup docker --proxy"), strings.Contains(got, "mirror_auth: bearer")
		if proxy != c.proxy || bearer != c.bearer {
			t.Errorf("warning for image %+v = %q; want proxy mode suggested = %t and bearer auth suggested = %t",
				c.image, got, c.proxy, c.bearer)
		}
	}
}

func TestPrivateImageWarningIsOmittedInKubernetes(t *testing.T) {
	t.Setenv("KUBERNETES_SERVICE_HOST", "10.0.0.1")
	a := &app{stdout: io.Discard}

	if got := a.privateWarnings(imageapi.Result{Images: []imageapi.Image{{Private: true}}}); got != "" {
		t.Errorf("warning about private images in a Kubernetes pod = %q; want no warning", got)
	}
}

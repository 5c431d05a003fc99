package main

import (
	"io"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestPrivateImageWarningSuggestsProxy(t *testing.T) {
	name := oci.Image{Repository: oci.Repository{Upstream: "docker.io", Path: "team/app"}, Tag: "1"}
	a := &app{stdout: io.Discard}

	for _, private := range []bool{false, true} {
		got := a.privateWarnings(imageapi.Result{Images: []imageapi.Image{{Name: name, Private: private}}})
		got = strings.Join(strings.Fields(got), " ")
		if strings.Contains(got, "setup docker --proxy") != private {
			t.Errorf("warning for an image with Private=%t is %q; want proxy suggested = %[1]t", private, got)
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

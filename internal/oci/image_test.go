package oci_test

import (
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

var imageNames = oci.Names{
	Default:      oci.DockerHub,
	Upstreams:    []string{oci.DockerHub, "reg.test:5000"},
	HostedPrefix: "farm.internal",
	IsSelf:       func(address string) bool { return address == "localhost:5000" },
}

func TestImageParsesDockerStyleNames(t *testing.T) {
	at := "@" + oci.FromBytes(oci.SHA256, nil).String()
	for text, want := range map[string]string{
		"nginx":                              "docker.io/library/nginx:latest",
		"team/web:stable" + at:               "docker.io/team/web:stable" + at,
		"reg.test:5000/app" + at:             "reg.test:5000/app" + at,
		"localhost:5000/farm.internal/web:1": "farm.internal/web:1",
		"other.test/app:1":                   "",
		"app:":                               "",
		"app@sha256:12":                      "",
	} {
		if got, err := imageNames.Image(text); (err != nil) != (want == "") || err == nil && got.String() != want {
			t.Errorf("Image(%q) = %s, %v; want %q", text, got, err, want)
		}
	}
}

func FuzzImage(f *testing.F) {
	f.Add("reg.test:5000/app:1")
	f.Fuzz(func(t *testing.T, text string) {
		if image, err := imageNames.Image(text); err == nil {
			if again, err := oci.ParseImage(image.String()); err != nil || again != image {
				t.Errorf("ParseImage(%s) = %s, %v; want the same image", image, again, err)
			}
		}
	})
}

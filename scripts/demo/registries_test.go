//go:build system

package main

import (
	"regexp"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// With -hub, the demo pulls from the registry in the image name. Each case runs in an isolated network in which only
// that registry's name resolves, to a mock registry.
func TestSystemDemoPullsFromBuiltinRegistry(t *testing.T) {
	systemtest.OnlyLong(t, "TestSystemDemoDownloadsImageOnce runs the demo without -hub")
	for _, c := range []struct {
		registry, repository string
		names                netfarm.HubNames
		config               hub.Config
	}{
		{"docker.io", "library/app", netfarm.DockerHub(), hub.Config{}},
		{"ghcr.io", "org/app", netfarm.OneName("ghcr.io"), hub.Config{Service: "ghcr.io"}},
		{"registry.k8s.io", "app", netfarm.OneName("registry.k8s.io"), hub.Config{AuthOff: true}},
	} {
		t.Run(c.registry, func(t *testing.T) {
			network := systemtest.NewFarm(t)
			args := []string{
				systemtest.Program(t, "./scripts/demo"), "-p2pd", systemtest.Program(t, "./cmd/p2pd"),
				"-nodes", "3", "-hub", "-image", c.registry + "/" + c.repository + ":1",
			}
			ctx := systemtest.Context(t, 3*time.Minute)

			host, err := network.AddHost(ctx, "demo", netfarm.NetworkLink{})
			must(t, err)
			registry, err := host.StartHub(ctx, c.config, c.names)
			must(t, err)
			must(t, host.Resolve(c.names.At(host)))
			image, err := images.Random(t.TempDir(), 1, 20<<20)
			must(t, err)
			must(t, image.AddTo(registry, c.repository, "1"))

			stdout, err := host.Run(ctx, netfarm.Spec{Args: args})
			must(t, err)
			checkOutput(t, stdout, "Upstream: "+regexp.QuoteMeta(c.registry), `1\.00 × the image's 21\.0 MB`)
		})
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

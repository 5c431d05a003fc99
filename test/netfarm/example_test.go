package netfarm_test

import (
	"context"
	"fmt"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
)

// This example creates two hosts with 200 Mbit/s links, each running a node and dockerd. A third host runs a mock
// Docker Hub registry.
func Example() {
	err := func(ctx context.Context) error {
		farm, err := netfarm.New(ctx, netfarm.Config{})
		if err != nil {
			return err
		}
		defer func() { _ = farm.Close() }()

		hubHost, err := farm.AddHost(ctx, "hub", netfarm.NetworkLink{Rate: 100e6})
		if err != nil {
			return err
		}
		registry, err := hubHost.StartHub(ctx, hub.Default(), netfarm.DockerHub())
		if err != nil {
			return err
		}

		var hosts []*netfarm.Host
		for _, name := range []string{"a", "b"} {
			h, err := farm.AddHost(ctx, name, netfarm.NetworkLink{Rate: 200e6})
			if err != nil {
				return err
			}
			if err := h.Resolve(netfarm.DockerHub().At(hubHost)); err != nil {
				return err
			}
			hosts = append(hosts, h)
		}

		for _, h := range hosts {
			if _, err := h.StartNode(ctx, netfarm.NodeSpec{Program: "/usr/bin/p2pd", Seeds: hosts}); err != nil {
				return err
			}
			docker, err := h.StartDockerd(ctx, map[string]any{"registry-mirrors": []string{"http://127.0.0.1:5000"}})
			if err != nil {
				return err
			}
			if err := docker.Pull(ctx, "library/app:1"); err != nil {
				return err
			}
		}

		fmt.Println(registry.Stats().BlobBytes, "bytes downloaded from the upstream")
		return nil
	}(context.Background())
	fmt.Println(err)
}

package main

import (
	"context"
	"fmt"
	"net"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

const askTimeout = 5 * time.Second

// waitFarm waits until the nodes are one farm, and returns their IP addresses. Nodes refuse requests for a host name
// that they do not know. It fails when ctx is done first.
func waitFarm(ctx context.Context, names []string) ([]string, error) {
	addresses := make([]string, len(names))
	for i, name := range names {
		err := process.Poll(ctx, func(ctx context.Context) error {
			found, err := net.DefaultResolver.LookupHost(ctx, name)
			if err == nil {
				addresses[i] = found[0]
			}
			return err
		})
		if err != nil {
			return nil, err
		}
		admin, err := adminclient.New("http://" + net.JoinHostPort(addresses[i], "5080"))
		if err != nil {
			return nil, err
		}
		err = process.Poll(ctx, func(ctx context.Context) error {
			status, err := admin.Status(ctx, askTimeout)
			if err != nil {
				return err
			}
			return netfarm.CheckFarm(status, len(names))
		})
		if err != nil {
			return nil, fmt.Errorf("wait for %s to see all farm members: %w", name, err)
		}
	}
	return addresses, nil
}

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

const requestTimeout = 5 * time.Second

// waitFarm waits until the named nodes form a single farm or ctx is done. It returns the nodes' IP addresses. Callers
// must use these addresses because nodes reject requests for unknown host names.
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
			status, err := admin.Status(ctx, requestTimeout)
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

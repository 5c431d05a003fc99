package main

import (
	"context"
	"fmt"
	"net"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

const (
	adminPort = "5080"

	// requestTimeout must stay below the 10 seconds that Compose allows the checker to exit.
	requestTimeout = 5 * time.Second
	// failureTimeout is how long a node may be unresponsive. It allows for a slow start on a busy machine.
	failureTimeout = 30 * time.Second
)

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

		admin, err := adminclient.New("http://" + net.JoinHostPort(addresses[i], adminPort))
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

// waitNodeFailure returns when a node has been unresponsive for failureTimeout, or when ctx is done. Compose does not
// stop the demo if a node exits, so the check would otherwise wait silently until its time limit.
func waitNodeFailure(ctx context.Context, names []string) {
	for len(unresponsive(ctx, names, failureTimeout)) == 0 {
		if sleep.For(ctx, time.Second) != nil {
			return
		}
	}
}

// unresponsive returns the named nodes that do not accept a connection to their admin port within limit. It retries, so
// that it does not report a node that is still starting.
func unresponsive(ctx context.Context, names []string, limit time.Duration) (down []string) {
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	problems := make([]error, len(names))
	var probes sync.WaitGroup
	for i, name := range names {
		probes.Go(func() {
			problems[i] = process.Poll(ctx, func(ctx context.Context) error {
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(name, adminPort))
				if err != nil {
					return err
				}
				return conn.Close()
			})
		})
	}
	probes.Wait()

	for i, name := range names {
		if problems[i] != nil {
			down = append(down, name)
		}
	}
	return down
}

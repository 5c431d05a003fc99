package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/procfarm"
)

type farm struct{ *procfarm.Farm }

// An upstreamLink measures traffic from the upstream.
type upstreamLink struct {
	farm    *farm
	mockHub *mockHub // nil for a real registry
}

// bytes returns the total upstream traffic so far. The mock registry counts all bytes on its sockets. For a real
// registry, only the response bodies received by the nodes are counted.
func (l *upstreamLink) bytes(ctx context.Context) int64 {
	if l.mockHub != nil {
		return l.mockHub.Stats().SocketBytes
	}

	var n int64
	for _, node := range l.farm.Nodes {
		if s, err := node.Status(ctx); err == nil {
			n += s.Upstream.BytesReceived
		}
	}
	return n
}

// statuses waits until each node reports that it has served at least the given number of bytes, and returns the nodes'
// statuses. The wait is necessary because a node updates its counter only after it has sent a response.
func (f *farm) statuses(ctx context.Context, nodes []*procfarm.Node, served int64) ([]adminapi.NodeStatus, error) {
	out := make([]adminapi.NodeStatus, len(nodes))
	for i, n := range nodes {
		err := f.Await(ctx, func(ctx context.Context) (err error) {
			if out[i], err = n.Status(ctx); err == nil && out[i].Served.Bytes() < served {
				err = fmt.Errorf("node %s reports %d bytes served, expected at least %d",
					n.Name, out[i].Served.Bytes(), served)
			}
			return err
		})
		if err != nil {
			return nil, err
		}
	}

	return out, nil
}

// exceptions counts the upstream downloads that may have been duplicates, grouped by reason.
func (f *farm) exceptions(ctx context.Context, nodes []*procfarm.Node) (map[string]int64, error) {
	counts := map[string]int64{}
	for _, n := range nodes {
		var metrics map[string]float64
		err := f.Await(ctx, func(ctx context.Context) (err error) {
			metrics, err = n.Metrics(ctx)
			return err
		})
		if err != nil {
			return nil, err
		}

		for reason, metric := range map[string]string{
			"trials beside a slow owner":    "p2pd_transfer_trial_fetches_total",
			"takeovers from an owner":       "p2pd_transfer_takeover_fetches_total",
			"fetches without an owner":      "p2pd_transfer_fallback_fetches_total",
			"blobs that no disk could take": "p2pd_transfer_passed_through_blobs_total",
		} {
			if count := int64(metrics[metric]); count > 0 {
				counts[reason] += count
			}
		}
	}

	return counts, nil
}

// A catalogReport describes the replicas of the farm's catalog.
type catalogReport struct {
	Leader  string  `json:"leader"` // leader's host name
	Voters  int     `json:"voters"`
	Seconds float64 `json:"seconds"` // time until all nodes agreed on the leader
}

// awaitCatalog waits until the catalog has at least the given number of voters and all nodes agree on a running leader.
func (f *farm) awaitCatalog(ctx context.Context, voters int) (catalogReport, error) {
	start := time.Now()
	var c catalogReport
	err := f.Await(ctx, func(ctx context.Context) (err error) {
		c, err = f.catalog(ctx)
		if err == nil && c.Voters < voters {
			err = fmt.Errorf("the catalog has %d voters, expected at least %d", c.Voters, voters)
		}
		return err
	})

	c.Seconds = time.Since(start).Seconds()
	if err != nil {
		err = fmt.Errorf("wait until the catalog has a leader: %w", err)
	}
	return c, err
}

// catalog queries each node's catalog status. It fails unless all nodes agree on a leader.
func (f *farm) catalog(ctx context.Context) (catalogReport, error) {
	var c catalogReport
	leader := ""
	names := make(map[string]string)
	for _, n := range f.Nodes {
		s, err := n.Status(ctx)
		if err != nil {
			return c, err
		}

		switch {
		case s.Catalog == nil:
			return c, fmt.Errorf("node %s did not report a catalog status", n.Name)
		case s.Catalog.Leader == "":
			return c, fmt.Errorf("node %s reports no catalog leader: %s",
				n.Name, adminapi.DescribeCatalogState(s.Catalog.State))
		case leader != "" && s.Catalog.Leader != leader:
			return c, errors.New("the nodes report different catalog leaders")
		case s.Catalog.State == adminapi.CatalogVoter:
			c.Voters++
		case !s.Catalog.Usable():
			return c, fmt.Errorf("the catalog is unavailable on node %s: %s",
				n.Name, adminapi.DescribeCatalogState(s.Catalog.State))
		}

		leader = s.Catalog.Leader
		names[s.ID] = n.Name
	}

	if c.Leader = names[leader]; c.Leader == "" {
		return c, errors.New("the catalog leader is not running")
	}
	return c, nil
}

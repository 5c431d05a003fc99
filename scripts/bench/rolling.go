//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/prometheus/procfs"

	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/netfarm"
)

const (
	// rollingRate is the link speed in bits per second. It can be higher than hostRate without overloading the CPU,
	// because only one host pulls at a time.
	rollingRate  = 300e6
	rollingBytes = 150e6
	atLinkRate   = "at full link speed"
	// settleTime is how long to wait after a pull so that in-flight data arrives and caches finish storing their blobs.
	settleTime = 300 * time.Millisecond
)

// measureRolling measures a rolling deployment, in which hosts pull the image one at a time.
func measureRolling(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(rollingBytes, 5)
	if err != nil {
		return err
	}

	return b.withSite(ctx, image, func(s *site) error {
		for _, h := range s.net.Hosts() {
			if err := h.Shape(ctx, netfarm.NetworkLink{Rate: rollingRate}); err != nil {
				return err
			}
		}
		if err := s.startNodes(ctx); err != nil {
			return err
		}

		cold, err := s.pullAlone(ctx, 0)
		if err != nil {
			return err
		}

		var seconds []float64
		var received, missing, slowest float64
		for i := 1; i < siteHosts; i++ {
			warm, err := s.pullAlone(ctx, i)
			if err != nil {
				return err
			}

			slowest = max(slowest, warm.seconds)
			received += warm.receivedBytes
			missing += warm.missingBytes
			if s.isAllLayers(warm.missingBytes) {
				seconds = append(seconds, warm.seconds)
			}
		}
		if len(seconds) == 0 {
			return errNoEmptyHost
		}

		bound := float64(8*image.UniqueBytes()) / rollingRate
		what := " in a rolling deployment of a " + megabytes(image.UniqueBytes()) + " image"
		r.add("Cold pull on the first host"+what, "s", cold.seconds).compare(atLinkRate, bound)
		r.add("Data received by the first host, as a percentage of the data it needed", "%",
			100*cold.receivedBytes/cold.missingBytes)
		r.add("Warm pull on later hosts"+what, "s", median(seconds)).compare(atLinkRate, bound)
		r.add("Slowest warm pull in a rolling deployment", "s", slowest)
		r.add("Data received by later hosts, as a percentage of the data they needed", "%",
			100*received/missing)
		return nil
	})
}

var errNoEmptyHost = errors.New("every host had a layer before its pull")

// A hostPull is the result of a pull on one host.
type hostPull struct {
	seconds       float64
	missingBytes  float64
	receivedBytes float64 // measured at the host's network interface
}

// pullAlone measures a pull on host i through its local node.
func (s *site) pullAlone(ctx context.Context, i int) (hostPull, error) {
	missing, err := s.missingBytes(ctx, s.hosts[i])
	if err != nil {
		return hostPull{}, err
	}
	before, err := receivedBytes(s.nodes[i])
	if err != nil {
		return hostPull{}, err
	}

	pull, err := s.pullFrom(ctx, nodeURL, s.hosts[i])
	if err != nil {
		return hostPull{}, err
	}

	after, err := receivedBytes(s.nodes[i])
	if err != nil {
		return hostPull{}, err
	}

	s.bench.logf("  %s: %.2f s, lacked %.1f MB, received %.1f MB",
		s.hosts[i].Name(), pull.seconds, missing/1e6, (after-before)/1e6)
	return hostPull{pull.seconds, missing, after - before}, nil
}

// clientsOn returns a client on each host for the registry at url.
func clientsOn(url string, hosts ...*netfarm.Host) (clients []*client) {
	for _, h := range hosts {
		clients = append(clients, &client{base: url, http: h.Client(), verify: true})
	}
	return clients
}

func (s *site) pullFrom(ctx context.Context, url string, hosts ...*netfarm.Host) (rollout, error) {
	clients := clientsOn(url, hosts...)
	touchMemory(2 * int64(len(hosts)) * s.image.UniqueBytes())
	s.hub.Reset()
	seconds, errs := pullConcurrently(ctx, clients)
	errs = append(errs, sleep.For(ctx, settleTime))
	return rollout{seconds, sentMB(s.hub)}, errors.Join(errs...)
}

// missingBytes returns how many bytes of the image are missing from a host's cache. A host may have some layers before
// it pulls, because a node caches the layers that it owns.
func (s *site) missingBytes(ctx context.Context, h *netfarm.Host) (float64, error) {
	metrics, err := getFromSocket(ctx, h.AdminSocket(), "http://localhost/metrics")
	if err != nil {
		return 0, err
	}

	_, value, _ := strings.Cut(string(metrics), "\np2pd_cache_size_bytes ")
	var cached float64
	if _, err := fmt.Sscan(value, &cached); err != nil {
		return 0, fmt.Errorf("read the cache size of %s: %w", h.Name(), err)
	}
	return float64(s.image.UniqueBytes()) - cached, nil
}

// isAllLayers reports whether the given byte count covers all layers of the image. It allows a 1% margin for the
// manifest and configuration.
func (s *site) isAllLayers(bytes float64) bool { return bytes > 0.99*float64(s.image.UniqueBytes()) }

// emptyHosts returns the hosts that have cached none of the image's layers. It fails if there is no such host.
func (s *site) emptyHosts(ctx context.Context) ([]*netfarm.Host, error) {
	var empty []*netfarm.Host
	for _, h := range s.hosts {
		missing, err := s.missingBytes(ctx, h)
		if err != nil {
			return nil, err
		}
		if s.isAllLayers(missing) {
			empty = append(empty, h)
		}
	}

	if len(empty) == 0 {
		return nil, errNoEmptyHost
	}
	return empty, nil
}

// receivedBytes returns the RX byte counter of the node's network interface.
func receivedBytes(n *netfarm.Node) (float64, error) {
	p, err := procfs.NewProc(n.PID())
	if err != nil {
		return 0, err
	}
	devices, err := p.NetDev()
	return float64(devices["eth0"].RxBytes), err
}

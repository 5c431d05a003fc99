//go:build linux

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"time"

	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// Site parameters. The link rates are low enough that a two-core machine without SHA instructions can saturate every
// link.
const (
	siteHosts    = 8
	hostRate     = 100e6 // bits per second, in each direction
	upstreamRate = 50e6
	siteBytes    = 60e6 // image size
	// minIdle is the idle CPU fraction below which a pull is considered CPU-bound rather than network-bound.
	minIdle = 0.25
)

// measureRollout times a cold pull on all hosts through the farm. It compares the result with pulling directly from the
// upstream and with the theoretical minimum time.
func measureRollout(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(siteBytes, 5)
	if err != nil {
		return err
	}

	return b.withSite(ctx, image, func(s *site) error {
		bound, err := s.measureBound(ctx)
		if err != nil {
			return err
		}

		direct, err := s.pullDirectly(ctx)
		if err != nil {
			return fmt.Errorf("without a farm: %w", err)
		}

		if err := s.startNodes(ctx); err != nil {
			return err
		}
		farm, err := s.pullThroughNodes(ctx, r, nil)
		if err != nil {
			return err
		}

		what := fmt.Sprintf("Time for %d hosts to pull an uncached %s image",
			siteHosts, megabytes(image.UniqueBytes()))
		r.add(what, "s", farm.seconds).compare("without a farm", direct.seconds).
			compare("(theoretical minimum)", bound)
		r.add(fromUpstream, "MB", farm.upstreamMB).compare("without a farm", direct.upstreamMB)
		return nil
	})
}

// nodeURL is the URL of the local node's registry on each host.
const nodeURL = "http://127.0.0.1:5000"

// fromUpstream is the label of the row that reports a benchmark's upstream traffic.
const fromUpstream = "Total data downloaded from the upstream"

// A rollout is the result of one pull on all hosts.
type rollout struct {
	seconds    float64 // time until the last host has the image
	upstreamMB float64
}

// A site is a group of hosts with rate-limited links, plus a host for the mock Docker Hub.
type site struct {
	bench   *bench
	image   *images.Image
	net     *netfarm.Farm
	hubHost *netfarm.Host
	hub     *hub.Hub
	hosts   []*netfarm.Host
	nodes   []*netfarm.Node
	agents  int           // number of trailing entries in hosts that run agents
	killed  *netfarm.Node // node killed by a fault; its pull error is ignored
}

// withSite creates a site without starting its nodes, passes it to the use function, and then tears it down. The
// upstream serves image, if non-nil.
func (b *bench) withSite(ctx context.Context, image *images.Image, use func(*site) error) (err error) {
	s := &site{bench: b, image: image}
	if s.net, err = netfarm.New(ctx, b.netConfig()); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.net.Close()) }()

	if s.hubHost, err = s.net.AddHost(ctx, "hub", netfarm.NetworkLink{Rate: upstreamRate}); err != nil {
		return err
	}
	names := netfarm.DockerHub()
	if s.hub, err = s.hubHost.StartHub(ctx, hub.Config{TokenTTL: time.Hour}, names); err != nil {
		return err
	}
	if image != nil {
		if err := image.AddTo(s.hub, repo, tag); err != nil {
			return err
		}
	}

	for i := range siteHosts {
		h, err := s.net.AddHost(ctx, fmt.Sprint("h", i+1), netfarm.NetworkLink{Rate: hostRate})
		if err != nil {
			return err
		}
		if err := h.Resolve(names.At(s.hubHost)); err != nil {
			return err
		}
		s.hosts = append(s.hosts, h)
	}

	return use(s)
}

// netConfig returns the netfarm configuration. It places the hosts' files outside workDir, whose path is too long for a
// Unix socket.
func (b *bench) netConfig() netfarm.Config { return netfarm.Config{Dir: b.dir, Keep: b.keep} }

// startNodes starts a node on each host, and waits until they form a farm.
func (s *site) startNodes(ctx context.Context) error {
	// The default auth_realm does not apply, because the mock token service uses a different port than Docker Hub's.
	config := cacheConfig + fmt.Sprintf("upstreams: {docker.io: {auth_realm: %q, auth_service: %q}}\n",
		s.hub.TokenURL(), hub.Default().Service)

	for i, h := range s.hosts {
		spec := netfarm.NodeSpec{Program: s.bench.p2pd, Seeds: s.hosts[:3], Config: config}
		if i >= len(s.hosts)-s.agents {
			token, err := s.hosts[0].JoinToken(ctx, false)
			if err != nil {
				return err
			}
			spec.Token = token
		}

		n, err := h.StartNode(ctx, spec)
		if err != nil {
			return err
		}
		s.nodes = append(s.nodes, n)
	}

	if err := netfarm.WaitFarm(ctx, s.nodes...); err != nil {
		return err
	}
	return sleep.For(ctx, announceTime)
}

// measureBound measures TCP throughput and returns the theoretical minimum pull time in seconds.
func (s *site) measureBound(ctx context.Context) (float64, error) {
	const duration = 2 * time.Second
	upstream, err := netfarm.Goodput(ctx, s.hubHost, s.hosts[0], duration)
	if err != nil {
		return 0, err
	}
	link, err := netfarm.Goodput(ctx, s.hosts[1], s.hosts[2], duration)
	return pullBound(float64(s.image.UniqueBytes()), upstream, link, siteHosts), err
}

// pullBound returns the theoretical minimum time in seconds to distribute an image to all hosts (Kumar and Ross, 2006).
// upstream and link are the upstream and per-host bandwidths, in bytes per second.
func pullBound(bytes, upstream, link, hosts float64) float64 {
	return max(bytes/upstream, bytes/link, hosts*bytes/(upstream+hosts*link))
}

func (s *site) pullDirectly(ctx context.Context) (rollout, error) {
	authorities, err := os.ReadFile(s.net.CAFile())
	if err != nil {
		return rollout{}, err
	}
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(authorities)

	var clients []*client
	for _, h := range s.hosts {
		c := &client{base: s.hub.URL(), verify: true, http: &http.Client{Transport: &http.Transport{
			TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS13},
			DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
				_, port, _ := net.SplitHostPort(address) // one host serves all of the mock's DNS names
				return h.Dial(ctx, network, net.JoinHostPort(s.hubHost.Addr().String(), port))
			},
		}}}
		if err := c.authorize(ctx, s.hub.TokenURL()); err != nil {
			return rollout{}, err
		}
		clients = append(clients, c)
	}

	s.hub.Reset()
	seconds, errs := pullConcurrently(ctx, clients)
	return rollout{seconds, sentMB(s.hub)}, errors.Join(errs...)
}

// pullThroughNodes pulls on all hosts through their local nodes. If f is non-nil, that fault is injected halfway
// through the upstream download.
func (s *site) pullThroughNodes(ctx context.Context, r *result, f fault) (rollout, error) {
	var clients []*client
	var sockets []string
	for _, h := range s.hosts {
		clients = append(clients, &client{base: nodeURL, http: h.Client(), verify: true})
		sockets = append(sockets, h.AdminSocket())
	}

	label := "healthy"
	if f != nil {
		label = "fault"
	}

	touchMemory(2 * siteHosts * s.image.UniqueBytes())
	defer s.bench.startProfiles(ctx, label, sockets...)()
	s.hub.Reset()
	idleBefore, totalBefore := machineTimes()

	endFault := s.injectHalfway(ctx, f)
	seconds, errs := pullConcurrently(ctx, clients)
	faultErr := endFault()

	r.warnIfBusy(idleBefore, totalBefore)
	for i, n := range s.nodes {
		if n == s.killed {
			errs[i] = nil
		}
	}
	return rollout{seconds, sentMB(s.hub)}, errors.Join(faultErr, errors.Join(errs...))
}

func sentMB(upstream *hub.Hub) float64 { return float64(upstream.Stats().SocketBytes) / 1e6 }

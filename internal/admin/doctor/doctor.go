// Package doctor diagnoses a host and its connections to the farm, and suggests a fix for each problem.
//
// Start with [Farm] and [Host], which produce a [Result] for each check. Farm evaluates the results of probing members
// and upstreams. The node runs the probes, because they require its keys and proxy settings. Host checks the engines
// and the registry from the perspective of a local client.
package doctor

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"time"

	"oras.land/oras-go/v2/content"
	"oras.land/oras-go/v2/registry/remote"
	"oras.land/oras-go/v2/registry/remote/auth"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// A Level is the severity of a check's result.
type Level string

// Levels, in order of increasing severity.
const (
	OK      Level = "ok"
	Notice  Level = "notice" // a limitation that may not matter on this host
	Warning Level = "warning"
	Failed  Level = "failed"
)

// A Result is the outcome of one check.
type Result struct {
	Check string `json:"check"`
	Level Level  `json:"level"`
	Text  string `json:"text"`
	Hint  string `json:"hint"` // what to do; "" for OK
}

const (
	pullTimeout = time.Minute
	portTimeout = 3 * time.Second // a dial hangs if a firewall drops packets
)

// noEngine is the name of the check that warns about a host without an engine.
const noEngine = "engine"

// For adapts results to the environment of node n. For a node in a pod, it replaces systemd advice with kubectl advice.
// It also drops the warning about a missing engine, because a pod cannot see the host's programs. On a server that has
// seeds, that warning becomes a notice, because the host may be dedicated to the farm.
func For(n adminapi.NodeStatus, results []Result) (adapted []Result) {
	for _, r := range results {
		if n.InPod && r.Check == noEngine {
			continue
		}
		if r.Check == noEngine && n.Trust.Server && len(n.Addresses.Seeds) > 0 {
			r.Level = Notice
		}

		r.Text = health.Advise(n, r.Text)
		r.Hint = health.Advise(n, r.Hint)
		adapted = append(adapted, r)
	}
	return adapted
}

// MirrorOf returns the node's loopback registry address and upstreams, for setting up the host's engines. It fails if
// the node has no loopback address.
func MirrorOf(n adminapi.NodeStatus) (engineconfig.Mirror, error) {
	for _, address := range n.Addresses.Registry {
		a, _ := netip.ParseAddrPort(address) // an invalid address fails the loopback test
		if a.Addr().IsUnspecified() {
			a = netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), a.Port())
		}

		if a.Addr().IsLoopback() {
			m := engineconfig.Mirror{Address: a.String(), Builtin: n.Upstream.Builtin, Aliases: n.Upstream.Aliases}
			m.ExplicitURL = n.Upstream.ExplicitURL
			m.NeedsPeers = n.Upstream.NoEgress || n.Trust.Waiting != ""
			m.LacksTLS = !n.Addresses.LoopbackTLS
			m.HasP2pengine = n.Engine.Name != ""
			if n.Hosted != nil {
				m.HostedPrefix = n.Hosted.Prefix
			}

			for _, name := range slices.Sorted(maps.Keys(n.Upstream.Upstreams)) {
				if !slices.Contains(m.Builtin, name) {
					m.Upstreams = append(m.Upstreams, name)
				}
			}
			return m, m.Validate()
		}
	}

	return engineconfig.Mirror{}, errors.New("the node's registry.listen setting has no loopback address")
}

// Host checks the local host's container engines, fast start setup and ports. n must be the status of the local node.
// If image is not empty, Host also runs a test pull. It calls report as each check completes.
func Host(
	ctx context.Context, n adminapi.NodeStatus, engines []engineconfig.Engine, image string, report func(...Result),
) {
	m, err := MirrorOf(n)
	if err != nil {
		report(Result{"ports", Failed, err.Error(), "add 127.0.0.1:5000 to registry.listen"})
		return
	}

	ports := make(chan Result, 1)
	go func() { ports <- checkPorts(ctx, m.Address, n.Addresses.Peer, n.Addresses.Gossip) }()
	report(checkEngines(ctx, engines, m)...)
	if n.SetupProblem != "" {
		cause, fix, _ := strings.Cut(n.SetupProblem, ": ")
		report(Result{"setup", Warning, cause, fix})
	}
	if n.SetupNotice != "" {
		cause, fix, _ := strings.Cut(n.SetupNotice, ": ")
		report(Result{"setup", Notice, cause, fix})
	}
	report(checkFastStart(ctx, engines, n.Engine)...)

	if image != "" {
		r := Result{"test pull", OK, "pulled the manifest and one blob of " + image + " through " + m.Address, ""}
		if err := pull(ctx, m.Address+"/"+image); err != nil {
			r = Result{r.Check, Failed, err.Error(), "see journalctl -u p2pd, or try another public image with --image"}
		}
		report(r)
	}

	report(<-ports)
}

// pull tests an anonymous pull of image. It follows the first reference in each manifest until it reaches a blob,
// usually the image configuration. It downloads only that blob and the manifests, and verifies their digests.
func pull(ctx context.Context, image string) error {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()

	repo, err := remote.NewRepository(image)
	if err != nil {
		return err
	}

	client := &auth.Client{}
	client.SetUserAgent("p2pctl")
	repo.PlainHTTP = true
	repo.Client = client

	d, err := repo.Resolve(ctx, cmp.Or(repo.Reference.Reference, "latest"))
	if err != nil {
		return err
	}

	for {
		next, err := content.Successors(ctx, repo, d)
		if err != nil {
			return err
		}
		if len(next) == 0 {
			_, err := content.FetchAll(ctx, repo, d)
			return err
		}
		d = next[0]
	}
}

// checkPorts dials each TCP address and reports the first failure, if any.
func checkPorts(ctx context.Context, addresses ...string) Result {
	for _, address := range addresses {
		c, err := (&net.Dialer{Timeout: portTimeout}).DialContext(ctx, "tcp", address)
		if err != nil {
			return Result{
				"ports", Failed, err.Error(),
				"check this host's firewall and its peer.advertise and gossip.advertise settings",
			}
		}
		_ = c.Close()
	}
	return Result{"ports", OK, strings.Join(addresses, ", ") + " accept connections", ""}
}

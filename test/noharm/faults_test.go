package noharm

import (
	"context"
	"net"
	"net/http"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A service is the part of the upstream that a fault affects.
type service string

const (
	registry service = "registry"
	tokens   service = "tokens"
	cdn      service = "cdn"
	oneTag   service = "tag" // the registry's responses for otherTag
)

const tokenPort = ":8444"

func (s service) port() string {
	return map[service]string{registry: ":443", tokens: tokenPort, cdn: ":8443"}[s]
}

// requests returns the selectors for the service's requests.
func (s service) requests() []hub.Fault {
	return map[service][]hub.Fault{
		registry: {{Kind: hub.Manifest}, {Kind: hub.Redirect}, {Kind: hub.Blob, Method: http.MethodHead}},
		tokens:   {{Kind: hub.Token}},
		cdn:      {{Kind: hub.Blob, Method: http.MethodGet}},
		oneTag:   {{Kind: hub.Manifest, Ref: otherTag}},
	}[s]
}

type faultKind string

// The kinds of fault. N refers to fault.N.
const (
	refused     faultKind = "refused"      // connections are refused
	dropped     faultKind = "dropped"      // packets are dropped
	slowConnect faultKind = "slow-connect" // connecting takes N seconds
	reset       faultKind = "reset"        // requests are reset
	silent      faultKind = "silent"       // requests get no response
	status      faultKind = "status"       // responses have status N
	late        faultKind = "late"         // responses start after N seconds

	crawl   faultKind = "crawl"   // each response sends N KiB per second
	trickle faultKind = "trickle" // a scanner sends 100 bytes per second for the first N seconds of each response
	hold    faultKind = "hold"    // a scanner holds each response for N seconds after its first bytes
	pause   faultKind = "pause"   // responses pause for N seconds at faultOffset
	cut     faultKind = "cut"     // responses are cut at faultOffset
	corrupt faultKind = "corrupt" // the byte at faultOffset is wrong

	rangeStatus  faultKind = "range-status"  // range requests get status N
	rangeReset   faultKind = "range-reset"   // range requests are reset
	rangeIgnored faultKind = "range-ignored" // range requests get the whole blob
	expired      faultKind = "expired"       // the registry redirects to signed URLs that have expired
	fewDownloads faultKind = "few-downloads" // the CDN permanently limits the site to N concurrent downloads

	thinLink faultKind = "thin-link" // all hosts share N Mbit/s to the CDN
	slowLAN  faultKind = "slow-lan"  // a host's own link has N Mbit/s
)

// faultOffset is the position in a blob at which its body is interrupted. Podman resumes only after the first MiB.
const faultOffset = mib + mib/4

// A fault starts when the scenario starts.
type fault struct {
	Kind    faultKind
	N       int     `json:",omitempty"`
	Service service `json:",omitempty"`
	Hosts   []int   `json:",omitempty"` // the affected hosts; empty means all
	Seconds int     `json:",omitempty"` // how long the fault lasts; 0 means permanently
	First   int     `json:",omitempty"` // if set, only this many requests of each host for each blob are affected
}

func (f fault) affects(host int) bool { return len(f.Hosts) == 0 || slices.Contains(f.Hosts, host) }

// effect returns what the mock registry must do to the affected requests. It returns false for faults in the network.
func (f fault) effect() (hub.Fault, bool) {
	effect, ok := map[faultKind]hub.Fault{
		reset:        {Do: hub.Reset},
		silent:       {Do: hub.Hang},
		status:       {Do: hub.Status, Status: f.N},
		late:         {Do: hub.Delay, Wait: seconds(f.N)},
		crawl:        {Do: hub.Slow, Rate: int64(f.N) * kib},
		trickle:      {Do: hub.Trickle, Rate: 100, Wait: seconds(f.N)},
		hold:         {Do: hub.Hold, At: 4 * kib, Wait: seconds(f.N)},
		pause:        {Do: hub.HangAt, At: faultOffset, Wait: seconds(f.N)},
		cut:          {Do: hub.CutAt, At: faultOffset},
		corrupt:      {Do: hub.FlipAt, At: faultOffset},
		rangeStatus:  {Do: hub.Status, Status: f.N, Ranged: true},
		rangeReset:   {Do: hub.Reset, Ranged: true},
		rangeIgnored: {Do: hub.NoRange, Ranged: true},
		expired:      {Do: hub.Expired},
		fewDownloads: {Do: hub.Slow, Rate: mib}, // so that downloads overlap; see also newSite
	}[f.Kind]
	return effect, ok
}

// inject starts a fault and schedules its end. Faults that affect connections are applied by faultyNetwork instead.
func (s *site) inject(f fault) {
	var undo []func()
	if f.Kind == thinLink {
		s.Hub.SetRate(int64(f.N) * testfarm.Mbit)
		undo = append(undo, func() { s.Hub.SetRate(0) })
	}

	for i, host := range s.hosts {
		if !f.affects(i) {
			continue
		}
		if f.Kind == slowLAN {
			rate := int64(f.N) * testfarm.Mbit
			host.SetNetworkLink(simnet.NetworkLink{Up: rate, Down: rate, Delay: simnet.LAN().Delay})
			undo = append(undo, func() { host.SetNetworkLink(simnet.LAN()) })
		}
		for _, one := range s.hubFaults(f) {
			one.From = host.IP().String()
			id := s.Hub.MustFault(one)
			undo = append(undo, func() { _ = s.Hub.ClearFault(id) }) // it fails only for hub.Refuse
		}
	}

	end := func() {
		for _, do := range undo {
			do()
		}
	}
	s.repairs = append(s.repairs, end)
	if f.Seconds > 0 {
		time.AfterFunc(seconds(f.Seconds), end)
	}
}

// hubFaults returns the faults of the mock registry that implement f for one host.
func (s *site) hubFaults(f fault) (all []hub.Fault) {
	effect, ok := f.effect()
	if !ok {
		return nil
	}

	selectors := f.Service.requests()
	if f.Kind == expired {
		selectors = []hub.Fault{{Kind: hub.Redirect}}
	}
	for _, selector := range selectors {
		effect.Kind = selector.Kind
		effect.Method = selector.Method
		effect.Ref = selector.Ref
		if f.First == 0 {
			all = append(all, effect)
			continue
		}

		for _, b := range s.image.blobs {
			effect.Ref = b.digest.String()
			effect.Count = f.First
			all = append(all, effect)
		}
	}
	return all
}

// A faultyNetwork applies a site's connection faults to one host's engine or node.
type faultyNetwork struct {
	hostnet.Network
	site *site
	host int
}

// active returns the current fault of the given kind for connections to address, and the time that it has left.
func (n faultyNetwork) active(kind faultKind, address string) (_ fault, remaining time.Duration, ok bool) {
	start := n.site.start.Load()
	_, port, _ := net.SplitHostPort(address)
	for _, f := range n.site.scenario.Faults {
		if start == nil || f.Kind != kind || !f.affects(n.host) || f.Service.port() != ":"+port {
			continue
		}

		remaining = time.Hour
		if f.Seconds > 0 {
			remaining = time.Until(start.Add(seconds(f.Seconds)))
		}
		if remaining > 0 {
			n.site.faultedConns.Add(1)
			return f, remaining, true
		}
	}
	return fault{}, 0, false
}

func (n faultyNetwork) Dial(ctx context.Context, network, address string, control hostnet.Control) (net.Conn, error) {
	_, wait, _ := n.active(dropped, address)
	if f, _, ok := n.active(slowConnect, address); ok {
		wait += seconds(f.N)
	}
	_, _, isRefused := n.active(refused, address)
	if isRefused {
		wait += 2 * upstreamDelay
	}

	if wait > 0 {
		if err := sleep.For(ctx, wait); err != nil {
			return nil, &net.OpError{Op: "dial", Net: network, Err: err}
		}
	}
	if isRefused {
		return nil, &net.OpError{Op: "dial", Net: network, Err: os.NewSyscallError("connect", syscall.ECONNREFUSED)}
	}
	return n.Network.Dial(ctx, network, address, control)
}

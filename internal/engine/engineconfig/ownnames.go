package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// hostsCacheTTL is how long an engine may keep using its copy of /etc/hosts after that file has changed.
const hostsCacheTTL = 5 * time.Second

// CheckOwnNames makes a test pull from each of the node's own addresses that the host needs, such as localhost:5000,
// and returns the addresses that work. It returns a *ManualSetupError if one does not. Any other error means that the
// engine or the node did not respond.
func (e Engine) CheckOwnNames(ctx context.Context, m Mirror) (working []string, err error) {
	p, err := e.inspect(ctx, e, m)
	if err != nil || m.NotRunning {
		return nil, err
	}

	results := make([]error, len(p.ownNames))
	var probes sync.WaitGroup
	for i, name := range p.ownNames {
		probes.Go(func() {
			probe := func() error { return p.probe(ctx, m, name) }
			results[i] = probe()
			if errors.Is(results[i], ErrInactive) && sleep.For(ctx, hostsCacheTTL) == nil {
				results[i] = e.retryProbe(probe)
			}
		})
	}
	probes.Wait()

	for i, name := range p.ownNames {
		switch {
		case results[i] == nil:
			working = append(working, name)
		case !errors.Is(results[i], ErrInactive):
			return nil, results[i]
		case err == nil:
			err = &ManualSetupError{
				Cause: fmt.Sprintf("%s cannot pull from %s%s", e.Name, name, engineMessage(results[i])),
				Fix:   e.ownNameAdvice(m, name),
			}
		}
	}
	return working, err
}

// engineMessage returns the engine's part of an error from probe in parentheses, or "" if there is none. It omits the
// text up to the test image's random name.
func engineMessage(err error) string {
	_, message, found := strings.Cut(err.Error(), "\n")
	if !found {
		return ""
	}
	return " (" + upToProbeName.ReplaceAllString(message, "") + ")"
}

var upToProbeName = regexp.MustCompile(`.*` + oci.ProbePrefix + `\S*: `)

func (e Engine) ownNameAdvice(m Mirror, name string) string {
	const guide = `see "The engine cannot pull from the node's own address" in troubleshooting.md`
	switch {
	case e.Name != "docker":
		return setupAgain(e) + " --hosted; if that does not correct this, " + guide
	case name != m.grantAddress() && !e.mayInstallCertificate(m):
		return "the node has no certificate for this name; " + guide
	}
	return "if sudo p2pctl setup docker does not correct this, " + guide
}

// dockerOwnNames returns the node's addresses that Docker needs on this host.
func (e Engine) dockerOwnNames(info dockerInfo, m Mirror) []string {
	names := e.resolvedLocally(m, m.LocalAddress())
	if m.HasP2pengine {
		names = append(names, m.grantAddress())
	}

	if info.HTTPSProxy == proxyURL && m.HostedPrefix != "" {
		return append(names, m.HostedPrefix)
	}
	return append(names, e.resolvedLocally(m, m.HostedAddress())...)
}

// resolvedLocally returns a list of address alone if it is the node's IP address, or if /etc/hosts points its name at
// the node. Otherwise it returns nil, so that a test pull never goes to an address that DNS chose.
func (e Engine) resolvedLocally(m Mirror, address string) []string {
	if address == m.Address {
		return []string{address}
	}

	name, _, _ := net.SplitHostPort(address)
	if slices.ContainsFunc(e.hostsAddresses(name), m.hasIP) {
		return []string{address}
	}
	return nil
}

// hostedNames returns the names of hosted images whose own hosts.toml lists the node.
func (h hostsTree) hostedNames(m Mirror) (names []string) {
	if m.HostedPrefix == "" {
		return nil
	}

	for _, name := range []string{m.HostedPrefix, m.HostedAddress()} {
		file, _ := read(h.path(name))
		if urls, _ := hosts(file.Text); len(urls) > 0 && m.isInURL(urls[0]) {
			names = append(names, name)
		}
	}
	return names
}

// upstreamAt returns the upstream that the node assumes for an image whose name starts with registry. It returns ""
// for the node's default upstream.
func (m Mirror) upstreamAt(registry string) string {
	switch {
	case m.isAt(registry):
		return ""
	case registry == m.HostedAddress():
		return m.HostedPrefix
	}
	return oci.CanonicalUpstream(registry)
}

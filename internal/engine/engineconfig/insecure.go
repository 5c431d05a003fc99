package engineconfig

import (
	"context"
	"net"
	"net/netip"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// An insecureList holds entries of Docker's insecure-registries setting. Each is a host or a network in CIDR notation.
type insecureList []string

// insecureRegistries returns the entries that the operator has configured. It reads both daemon.json, which dockerd may
// not have loaded yet, and "docker info", which includes --insecure-registry flags.
func (i dockerInfo) insecureRegistries(e Engine) (list insecureList) {
	file, _ := read(filepath.Join(e.Dir, daemonFile))
	listed, _ := daemonInsecure(file.Text) // planDocker reports invalid files
	for _, entry := range listed {
		list = append(list, strings.TrimPrefix(strings.TrimPrefix(entry, "http://"), "https://"))
	}

	for name := range i.RegistryConfig.IndexConfigs {
		if i.isListedInsecure(name) {
			list = append(list, name)
		}
	}
	for _, network := range i.RegistryConfig.InsecureRegistryCIDRs {
		list = append(list, network.String())
	}

	// Ignore the loopback networks, which are Docker's default. Since Docker 29.10, an operator who sets
	// insecure-registries must list them to keep that default.
	return slices.DeleteFunc(list, func(entry string) bool {
		network, err := netip.ParsePrefix(entry)
		return err == nil && network.Masked().Addr().IsLoopback()
	})
}

// hasOperatorsInsecure reports whether insecure-registries has an entry other than the node's addresses. A loopback
// network counts only in daemon.json, because "docker info" also lists Docker's default.
func (i dockerInfo) hasOperatorsInsecure(e Engine, m Mirror) bool {
	file, _ := read(filepath.Join(e.Dir, daemonFile))
	listed, _ := daemonInsecure(file.Text) // planDocker reports invalid files
	previous := e.previousAddresses(m)

	return slices.ContainsFunc(append(listed, i.insecureRegistries(e)...), func(entry string) bool {
		return !m.isInURL(entry) && !previous.isNode(entry)
	})
}

func (l insecureList) networks() (networks []netip.Prefix) {
	for _, entry := range l {
		if network, err := netip.ParsePrefix(entry); err == nil {
			networks = append(networks, network)
		}
	}
	return networks
}

// covers reports whether an entry matches the name or address of host, which may include a port.
func (l insecureList) covers(ctx context.Context, host string) bool {
	return slices.Contains(l, host) || resolvesInto(ctx, host, l.networks())
}

// mayCover is like covers, but avoids a DNS query by assuming that every network matches.
func (l insecureList) mayCover(host string) bool {
	return slices.Contains(l, host) || len(l.networks()) > 0
}

// resolvesInto reports whether host, which may include a port, has an address in one of the networks.
func resolvesInto(ctx context.Context, host string, networks []netip.Prefix) bool {
	if len(networks) == 0 {
		return false
	}

	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	name := (&url.URL{Host: host}).Hostname()
	addresses, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", name) // dockerd ignores the error too

	return slices.ContainsFunc(networks, func(network netip.Prefix) bool {
		return slices.ContainsFunc(addresses, func(a netip.Addr) bool { return network.Contains(a.Unmap()) })
	})
}

package node

import (
	"crypto/tls"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/registryapi"
)

// maxRegistryNames keeps the registry's certificate small on a host with many addresses.
const maxRegistryNames = 32

// openRegistryTLS configures the certificate selected by registry.tls.mode. In TLSFarm mode, agents have no certificate
// and therefore reject remote clients.
func (n *Node) openRegistryTLS() (err error) {
	cfg := &n.cfg.Registry
	switch t := n.cfg.RegistryTLS; t.Mode {
	case TLSFiles:
		n.registry.certificate, err = registryapi.OpenCertificate(t.CertFile, t.KeyFile, n.log)
		if err != nil {
			return err
		}
		cfg.TLS = &tls.Config{GetCertificate: n.registry.certificate.GetCertificate, MinVersion: tls.VersionTLS12}
	case TLSFarm:
		cfg.TLS = &tls.Config{GetCertificate: n.trust.RegistryCertificate, MinVersion: tls.VersionTLS12}
	}
	return nil
}

// updateRegistryNames issues a certificate for the registry's current names and addresses. It does nothing unless the
// TLS mode is TLSFarm.
func (n *Node) updateRegistryNames() error {
	if n.cfg.RegistryTLS.Mode != TLSFarm {
		return nil
	}

	var own []netip.Addr
	if slices.ContainsFunc(n.registry.listeners, func(l net.Listener) bool {
		return listenAddress(l).IsUnspecified()
	}) {
		var err error
		own, err = hostAddresses(n.cfg.Network)
		if err != nil {
			return fmt.Errorf("list this host's addresses: %w", err)
		}
	}

	names, omitted := registryNames(n.cfg, n.registry.listeners, own)
	if len(omitted) > 0 {
		n.log.Warn("the registry's certificate does not cover all of this host's addresses",
			slog.Any("addresses", omitted), slog.String("change", "registry.listen"))
	}
	if names == nil {
		return nil
	}

	if err := n.trust.SetRegistryNames(names); err != nil {
		return fmt.Errorf("registry.hosts: %w", err)
	}
	return nil
}

// registryNames returns the names for the registry's certificate, or nil if all listeners are on loopback. It includes
// localhost, the configured host names and the listener addresses. A wildcard listener contributes the host's own
// addresses. Addresses beyond maxRegistryNames are returned separately.
func registryNames(cfg Config, listeners []net.Listener, own []netip.Addr) (names []string, omitted []netip.Addr) {
	names = append([]string{"localhost"}, cfg.Registry.Hosts...)
	if cfg.Hosted.Prefix != "" {
		names = append(names, cfg.Hosted.Prefix)
	}
	for _, address := range cfg.Registry.Listen {
		host, _, _ := net.SplitHostPort(address) // "" for an invalid address
		isIP := net.ParseIP(host) != nil || strings.Contains(host, "%")
		if host != "" && !isIP {
			names = append(names, host)
		}
	}

	var addresses []netip.Addr
	for _, l := range listeners {
		if registryapi.OnLoopback(l.Addr()) {
			continue
		}
		if a := listenAddress(l); !a.IsUnspecified() {
			addresses = append([]netip.Addr{a}, addresses...) // give explicit addresses priority
			continue
		}
		addresses = append(addresses, own...)
	}
	if len(addresses) == 0 {
		return nil, nil
	}

	for _, a := range addresses {
		switch {
		case slices.Contains(names, a.String()):
		case len(names) >= maxRegistryNames:
			omitted = append(omitted, a)
		default:
			names = append(names, a.String())
		}
	}

	return names, omitted
}

func listenAddress(l net.Listener) netip.Addr {
	a, err := netip.ParseAddrPort(l.Addr().String())
	if err != nil {
		return netip.Addr{}
	}
	return a.Addr().Unmap().WithZone("")
}

func hostAddresses(host hostnet.Network) ([]netip.Addr, error) {
	all, err := host.Addresses()
	var out []netip.Addr
	for _, a := range all {
		if a.IsGlobalUnicast() || a.IsLoopback() {
			out = append(out, a)
		}
	}
	return out, err
}

//go:build system

package kube_test

import (
	"context"
	"net/netip"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/netfarm"
)

func serveDNS(t *testing.T, host *netfarm.Host, resolve netfarm.Resolver) {
	t.Helper()
	stop, err := host.ServeDNS(t.Context(), resolve)
	must(t, err)
	t.Cleanup(stop)
}

// resolveService emulates the cluster DNS server. It resolves only Services in the chart's namespace.
func (c *cluster) resolveService(ctx context.Context, client netip.Addr, name string) ([]netip.Addr, bool) {
	if _, ignored := c.withoutDNS.Load(client); ignored {
		return nil, false
	}

	service, ok := strings.CutSuffix(name, "."+namespace+".svc.cluster.local")
	if !ok {
		return nil, true
	}

	addresses, _ := c.endpoints(ctx, service) // The error can be ignored because DNS clients retry.
	return addresses, true
}

// resolveHub emulates the nodes' DNS server. It resolves only the host names of the mock registries.
func (c *cluster) resolveHub(_ context.Context, _ netip.Addr, name string) ([]netip.Addr, bool) {
	if address, ok := netfarm.DockerHub().At(c.hubHost)[name]; ok {
		return []netip.Addr{address}, true
	}
	if address, ok := c.names.Load(name); ok {
		return []netip.Addr{address.(netip.Addr)}, true
	}
	return nil, true
}

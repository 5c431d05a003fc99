//go:build system

package kube_test

import (
	"context"
	"net/netip"
	"strings"
	"sync"
	"testing"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/pullonce/pullonce/test/netfarm"
)

// A resolver returns the addresses of a name, or false to leave the query unanswered.
type resolver func(ctx context.Context, client netip.Addr, name string) ([]netip.Addr, bool)

func serveDNS(t *testing.T, host *netfarm.Host, resolve resolver) {
	t.Helper()
	conn, err := host.ListenPacket(t.Context(), host.Addr().String()+":53")
	must(t, err)

	var serving sync.WaitGroup
	serving.Go(func() {
		packet := make([]byte, 1500)
		for {
			n, client, err := conn.ReadFrom(packet)
			if err != nil {
				return
			}

			var m dnsmessage.Message
			if m.Unpack(packet[:n]) != nil || len(m.Questions) != 1 {
				continue
			}

			m.Response = true
			m.RecursionAvailable = true
			m.Additionals = nil
			q := m.Questions[0]
			from := netip.MustParseAddrPort(client.String()).Addr()
			addresses, ok := resolve(t.Context(), from, strings.TrimSuffix(q.Name.String(), "."))
			if !ok {
				continue
			}

			for _, address := range addresses {
				if q.Type == dnsmessage.TypeA {
					header := dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}
					m.Answers = append(m.Answers,
						dnsmessage.Resource{Header: header, Body: &dnsmessage.AResource{A: address.As4()}})
				}
			}

			if answer, err := m.Pack(); err == nil {
				_, _ = conn.WriteTo(answer, client)
			}
		}
	})

	t.Cleanup(func() {
		_ = conn.Close()
		serving.Wait()
	})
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

// resolveHub emulates the nodes' DNS server. It resolves only Docker Hub host names.
func (c *cluster) resolveHub(_ context.Context, _ netip.Addr, name string) ([]netip.Addr, bool) {
	if address, ok := netfarm.DockerHub().At(c.hubHost)[name]; ok {
		return []netip.Addr{address}, true
	}
	return nil, true
}

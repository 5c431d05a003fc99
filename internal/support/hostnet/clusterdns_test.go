package hostnet

import (
	"net"
	"net/netip"
	"slices"
	"sync"
	"testing"

	"golang.org/x/net/dns/dnsmessage"
)

func TestClusterDNSMatchesOnlyServiceNames(t *testing.T) {
	cluster := ClusterDNS{Server: "10.96.0.10:53", Domain: "cluster.local"}
	for host, want := range map[string]string{
		"harbor.infra.svc":                "harbor.infra.svc.cluster.local.",
		"Harbor.infra.svc.cluster.local":  "harbor.infra.svc.cluster.local.",
		"harbor.infra.svc.cluster.local.": "harbor.infra.svc.cluster.local.",
		"registry-1.docker.io":            "",
		"registry.svc.example.com":        "",
		"10.0.0.1":                        "",
	} {
		got, ok := cluster.serviceName(host)
		if !ok {
			got = ""
		}
		if got != want {
			t.Errorf("serviceName(%q) = %q; want %q", host, got, want)
		}
	}

	if _, ok := (ClusterDNS{Domain: "cluster.local"}).serviceName("harbor.infra.svc"); ok {
		t.Error("serviceName() without a cluster DNS server = true; want false")
	}
}

// serveLoopback starts a DNS server that resolves one name to 127.0.0.1, and returns its address.
func serveLoopback(t *testing.T, name string) string {
	t.Helper()
	conn, err := OS{}.ListenPacket(t.Context(), "udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	var serving sync.WaitGroup
	serving.Go(func() {
		packet := make([]byte, 1500)
		for {
			n, client, err := conn.ReadFrom(packet)
			var m dnsmessage.Message
			if err != nil || m.Unpack(packet[:n]) != nil {
				return
			}

			m.Response = true
			m.RecursionAvailable = true
			if q := m.Questions[0]; q.Name.String() == name && q.Type == dnsmessage.TypeA {
				header := dnsmessage.ResourceHeader{Name: q.Name, Class: q.Class}
				m.Answers = []dnsmessage.Resource{
					{Header: header, Body: &dnsmessage.AResource{A: [4]byte{127, 0, 0, 1}}},
				}
			}
			answer, _ := m.Pack()
			_, _ = conn.WriteTo(answer, client)
		}
	})

	t.Cleanup(func() {
		_ = conn.Close()
		serving.Wait()
	})
	return conn.LocalAddr().String()
}

func TestClusterDNSDialsAndResolvesService(t *testing.T) {
	host := OS{Cluster: ClusterDNS{Server: serveLoopback(t, "harbor.infra.svc.example.test."), Domain: "example.test"}}
	listener, err := host.Listen(t.Context(), "tcp", "127.0.0.1:0", nil)
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()

	_, port, _ := net.SplitHostPort(listener.Addr().String())
	conn, err := host.Dial(t.Context(), "tcp", "harbor.infra.svc:"+port, nil)
	if err != nil {
		t.Fatalf("Dial(harbor.infra.svc) = %v; want a connection", err)
	}
	_ = conn.Close()

	var ips []netip.Addr
	for range 30 { // retry, because a lookup can exceed clusterLookupTimeout on a busy machine
		if ips, err = host.Resolve(t.Context(), "harbor.infra.svc"); err == nil {
			break
		}
	}
	if !slices.Equal(ips, []netip.Addr{netip.MustParseAddr("127.0.0.1")}) {
		t.Errorf("Resolve(harbor.infra.svc) = %v, %v; want 127.0.0.1", ips, err)
	}
}

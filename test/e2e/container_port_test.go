//go:build system

package e2e

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

// The port set by registry.container_port serves only the host and its containers. This includes containers whose
// network interfaces are created or replaced after the node has started.
func TestContainerPortAllowsOnlyLocalClients(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	hosts := w.hosts(t, "h", 3)
	host := hosts[0]
	client := hosts[1]
	neighbour := hosts[2]
	w.nodes(t, hosts[:1], "", "P2PD_REGISTRY_CONTAINER_PORT=5020")

	ip := func(h *netfarm.Host, commands string) {
		t.Helper()
		must(t, h.IP(w.ctx, strings.Split(commands, "; ")...))
	}
	expect := func(what string, from *netfarm.Host, address string, wantResponse bool) {
		t.Helper()
		var conn net.Conn
		must(t, process.Poll(w.ctx, func(ctx context.Context) (err error) { // retry until the new interface is up
			conn, err = from.Dial(ctx, "tcp", address+":5020")
			return err
		}))
		defer conn.Close()

		// Ignore I/O errors, because the node closes connections from clients that it rejects.
		_, _ = fmt.Fprintf(conn, "GET /v2/ HTTP/1.0\r\nHost: %s\r\n\r\n", address)
		response, _ := io.ReadAll(conn)
		if wantResponse && !bytes.HasPrefix(response, []byte("HTTP/1.0 200")) {
			t.Errorf("GET /v2/ from %s returned %q; want status 200", what, response)
		}
		if !wantResponse && len(response) > 0 {
			t.Errorf("GET /v2/ from %s returned %q; want no response", what, response)
		}
	}

	expect("host process (such as rootless Docker)", host, host.Addr().String(), true)
	expect("LAN neighbour connected through a veth uplink", neighbour, host.Addr().String(), false)

	for _, c := range []struct {
		bridge      string
		isContainer bool
	}{
		{"docker0", true},
		{"docker0", true},
		{"br-0123456789ab", true},
		{"cni0", true},
		{"br0", false},
		{"br-lan", false},
	} {
		must(t, host.Attach(w.ctx, "port", client))
		ip(host,
			strings.ReplaceAll("link add B up type bridge; link set port master B; address add 172.17.0.1/16 dev B; "+
				"address add fd17::1/64 dev B nodad", "B", c.bridge))
		ip(client, "address add 172.17.0.2/16 dev eth1; address add fd17::2/64 dev eth1 nodad")
		expect("IPv4 client on "+c.bridge, client, "172.17.0.1", c.isContainer)
		expect("IPv6 client on "+c.bridge, client, "[fd17::1]", c.isContainer)

		ip(neighbour, "route replace 172.17.0.0/16 via "+host.Addr().String())
		expect("LAN neighbour with a route to "+c.bridge, neighbour, "172.17.0.1", false)

		ip(host, "route add 10.8.0.0/24 via 172.17.0.2")
		ip(client, "address add 10.8.0.2/32 dev eth1; route add 172.17.0.1 dev eth1 src 10.8.0.2")
		expect("client behind a router on "+c.bridge, client, "172.17.0.1", false)
		ip(host, "link delete port; link delete "+c.bridge)
	}

	// Pods must be allowed even if their addresses are in the host's own subnet, as they are in an Amazon VPC.
	for _, link := range []string{"veth0123abcd", "cali0123456789a", "eni0123456789a"} {
		must(t, host.Attach(w.ctx, link, client))
		ip(host, "route add 10.77.0.250 dev "+link)
		ip(client, "address add 10.77.0.250/32 dev eth1; route add "+host.Addr().String()+" dev eth1 src 10.77.0.250")
		expect("pod on interface "+link, client, host.Addr().String(), true)
		ip(host, "link delete "+link)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

//go:build system

package e2e

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

// A node without a configured address must advertise the IP address from which it reaches the other nodes, even after
// that address changes. To rule out a correct guess, each host lists docker0's address first and has no default route.
func TestNodeDetectsAddressToAdvertise(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	hosts := w.hosts(t, "h", 2)

	nodes := make([]*netfarm.Node, len(hosts))
	for i, h := range hosts {
		// Assign docker0's usual address to lo, so that the node finds it before the address of eth0.
		w.ip(t, h, "addr add 172.17.0.1/16 dev lo")
		spec := netfarm.NodeSpec{Program: w.programs.p2pd, FindsAddress: true}
		if i > 0 {
			// Put a misleading join address first. Like a Kubernetes Service IP, it is not routed through eth0.
			spec.Seeds = hosts[:1]
			spec.Env = []string{"P2PD_JOIN=172.17.0.1,seed.example"}
		}

		err := h.Resolve(map[string]netip.Addr{"seed.example": hosts[0].Addr()})
		if err == nil {
			nodes[i], err = h.StartNode(w.ctx, spec)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	w.awaitAddresses(t, nodes, map[string]string{"h1": hosts[0].Addr().String(), "h2": hosts[1].Addr().String()})

	w.ip(t, hosts[1], "addr flush dev eth0")
	w.ip(t, hosts[1], "addr add 10.77.0.222/24 dev eth0")
	w.awaitAddresses(t, nodes, map[string]string{"h1": hosts[0].Addr().String(), "h2": "10.77.0.222"})
}

// ip runs the iproute2 ip command on h.
func (w *world) ip(t *testing.T, h *netfarm.Host, command string) {
	t.Helper()
	if _, err := h.Run(w.ctx, netfarm.Spec{Args: strings.Fields("ip " + command)}); err != nil {
		t.Fatal(err)
	}
}

// awaitAddresses waits until the nodes form one farm and advertise the IP addresses in want, which is keyed by name.
func (w *world) awaitAddresses(t *testing.T, nodes []*netfarm.Node, want map[string]string) {
	t.Helper()
	for _, n := range nodes {
		err := process.Poll(w.ctx, func(ctx context.Context) error {
			s, err := n.Status(ctx)
			if err != nil {
				return err
			}

			for _, m := range s.Members {
				if m.PeerAddr != want[m.Name]+":5947" || m.GossipAddr != want[m.Name]+":5946" {
					return fmt.Errorf("member %s advertises peer address %s and gossip address %s; want IP %s",
						m.Name, m.PeerAddr, m.GossipAddr, want[m.Name])
				}
			}
			return netfarm.CheckFarm(s, len(nodes))
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}

// A farm must work with the default network settings on hosts that have only IPv6 (except on the loopback interface)
// and no default route.
func TestIPv6OnlyFarmWorksWithDefaults(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "curl")
	hosts := w.hosts(t, "h", 4)

	want := map[string]string{}
	for i, h := range hosts {
		w.ip(t, h, "-4 addr flush dev eth0")
		w.ip(t, h, fmt.Sprintf("addr add fd00::1%d/64 dev eth0 nodad", i))
		want[h.Name()] = fmt.Sprintf("[fd00::1%d]", i)
	}

	secret := token.NewSecret()
	nodes := make([]*netfarm.Node, len(hosts))
	onAll(t, hosts, func(i int, h *netfarm.Host) (err error) {
		role := secret.ServerToken()
		if i == 3 {
			role = secret.NewAgentToken(time.Time{})
		}
		nodes[i], err = h.StartNode(w.ctx, netfarm.NodeSpec{Program: w.programs.p2pd, FindsAddress: true, Env: []string{
			"P2PD_JOIN=[fd00::10]:5946,fd00::11", "P2PD_CATALOG_EXPECT=3", "P2PD_TRUST_TOKEN=" + role.Text(),
		}})
		return err
	})
	w.awaitAddresses(t, nodes, want)

	agent := newShell(t, w, hosts[3], "docker")
	server := newShell(t, w, hosts[2], "docker")
	agent.until(`p2pctl doctor --image "" || true`,
		`^√ ports .*\[fd00::13\]:5947`, "^√ to members +3 of 3", "^√ from members", "^√ gossip",
		"^√ quorum .* its 3 voters")

	const blobs = "http://[::1]:5000/v2/farm.internal/app/blobs/"
	const text = "over IPv6"
	d := oci.FromBytes(oci.SHA256, []byte(text))
	agent.until(
		fmt.Sprintf(`PATH=$REAL; curl -gfsS -H 'Content-Type: application/octet-stream' -d '%s' '%suploads/?digest=%s'`,
			text, blobs, d))
	server.until(fmt.Sprintf("PATH=$REAL; curl -gfsS '%s%s'", blobs, d), text)
}

package netfarm

import (
	"context"
	"fmt"
)

// tbfBurst is the burst size, in bytes, for tc's token bucket filter. A smaller value would make the filter split large
// packets, which is CPU-intensive.
const tbfBurst = 256 << 10

// A NetworkLink describes a host's connection to the farm's network. The zero value has no rate limit.
type NetworkLink struct {
	Rate int64 // bits per second in each direction; 0 means no limit
}

func (f *Farm) bridgeNamespace() string { return f.name + "-switch" }

// addBridge creates the farm's bridge in a separate namespace. In the machine's namespace, a container engine's
// firewall rules could drop the bridged traffic.
func (f *Farm) addBridge(ctx context.Context) error {
	if err := addNamespace(ctx, f.bridgeNamespace()); err != nil {
		return err
	}
	return ip(ctx, f.bridgeNamespace(), "link add switch type bridge", "link set switch up")
}

// connect connects the host's eth0 to the bridge.
func (h *Host) connect(ctx context.Context, link NetworkLink) error {
	bridge := h.farm.bridgeNamespace()
	err := ip(ctx, bridge,
		fmt.Sprintf("link add %s type veth peer name eth0 netns %s", h.port, h.namespace),
		fmt.Sprintf("link set %s master switch up", h.port))
	if err != nil {
		return err
	}

	err = ip(ctx, h.namespace,
		fmt.Sprintf("addr add %s/%d dev eth0", h.addr, addressBits),
		"link set eth0 up")
	if err != nil || link.Rate == 0 {
		return err
	}
	return h.Shape(ctx, link)
}

// Shape sets the rate limit of the host's link.
func (h *Host) Shape(ctx context.Context, link NetworkLink) error {
	for _, end := range []struct{ namespace, device string }{
		{h.namespace, "eth0"}, {h.farm.bridgeNamespace(), h.port},
	} {
		args := []string{"tc", "-n", end.namespace, "qdisc", "del", "dev", end.device, "root"}
		if link.Rate > 0 {
			args = limitCommand(end.namespace, end.device, link.Rate)
		}
		if err := command(ctx, "", args...); err != nil {
			return fmt.Errorf("set link rate on %s: %w", h.name, err)
		}
	}
	return nil
}

// limitCommand returns a tc command that limits a device's egress to rate bits per second.
func limitCommand(namespace, device string, rate int64) []string {
	return []string{
		"tc", "-n", namespace, "qdisc", "replace", "dev", device, "root", "tbf",
		"rate", fmt.Sprintf("%dbit", rate), "burst", fmt.Sprint(tbfBurst), "latency", "50ms",
	}
}

// Disconnect drops all packets to and from the host, as if its cable were unplugged. Programs on the host keep running.
func (h *Host) Disconnect(ctx context.Context) error { return h.setPort(ctx, "disabled") }

// Reconnect undoes Disconnect.
func (h *Host) Reconnect(ctx context.Context) error { return h.setPort(ctx, "forwarding") }

func (h *Host) setPort(ctx context.Context, state string) error {
	err := command(ctx, "", "bridge", "-n", h.farm.bridgeNamespace(), "link", "set", "dev", h.port, "state", state)
	if err != nil {
		return fmt.Errorf("set link state on %s to %s: %w", h.name, state, err)
	}
	return nil
}

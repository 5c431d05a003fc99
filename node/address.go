package node

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"

	"github.com/pullonce/pullonce/internal/farm/gossip"
	"github.com/pullonce/pullonce/internal/farm/member"
)

// findAddress determines the peer and gossip addresses to advertise. Each defaults to its listen address. A wildcard IP
// address is replaced with the local address used to reach the farm.
func (n *Node) findAddress(ctx context.Context) {
	advertise := func(address string) string {
		a, err := netip.ParseAddrPort(address)
		if err != nil || !a.Addr().IsUnspecified() {
			return address
		}
		if n.route == nil {
			n.route = new(gossip.FindRoute(ctx, n.cfg.forRoute()))
		}
		return netip.AddrPortFrom(n.route.From, a.Port()).String()
	}

	n.cfg.PeerAdvertise = advertise(cmp.Or(n.cfg.PeerAdvertise, n.cfg.PeerListen))
	n.peerIsGuess = n.route != nil && n.route.IsGuess() // so far, only the peer address can have set n.route
	n.cfg.Gossip.Advertise = advertise(cmp.Or(n.cfg.Gossip.Advertise, n.cfg.Gossip.Listen))
}

// nextPeerAddress returns the peer address that the node will advertise if the host at first becomes its first member.
// It returns "" if the address would not change. Only a node that has guessed its address switches to the network of
// its first member (see awaitNewAddress).
func (n *Node) nextPeerAddress(first netip.Addr) string {
	if !n.peerIsGuess || len(n.directory.findOthers(func(*member.Member) bool { return true })) > 0 {
		return ""
	}

	route, ok := gossip.RouteToMember(n.cfg.forRoute(), first)
	if !ok || route.From == n.route.From {
		return ""
	}
	_, port, _ := net.SplitHostPort(n.gossip.Self().PeerAddr) // the node formatted this address itself
	return net.JoinHostPort(route.From.String(), port)
}

// forRoute returns the configuration to pass to gossip.FindRoute. The node advertises one IP address for both gossip
// and the peer port, so if the peer port listens only on IPv4, FindRoute must choose an IPv4 address.
func (c Config) forRoute() gossip.Config {
	cfg := c.Gossip
	if peer, _ := netip.ParseAddrPort(c.PeerListen); peer.Addr().Is4() {
		cfg.Listen = c.PeerListen
	}
	return cfg
}

// awaitNewAddress returns ErrRestart when the address chosen by findAddress changes, because memberlist cannot switch
// addresses while running. It returns nil when ctx is done.
func (n *Node) awaitNewAddress(ctx context.Context) error {
	if n.route == nil {
		return nil
	}

	address, changed := n.route.AwaitChange(ctx, n.cfg.forRoute())
	if !changed {
		return nil
	}

	n.log.LogAttrs(ctx, slog.LevelInfo, "restarting with a new address", slog.Any("old", n.route.From),
		slog.Any("new", address))
	return ErrRestart
}

// advertised returns the peer address to advertise to other nodes. If address has port 0, it substitutes the listener's
// port.
func advertised(address string, l net.Listener) (string, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return "", fmt.Errorf("peer.advertise %q: %w", address, err)
	}
	if port != "0" {
		return address, nil
	}
	_, port, err = net.SplitHostPort(l.Addr().String())
	return net.JoinHostPort(host, port), err
}

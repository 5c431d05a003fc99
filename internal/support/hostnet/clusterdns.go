package hostnet

import (
	"context"
	"net"
	"strings"
	"time"
)

// clusterLookupTimeout limits a cluster DNS lookup. It is short because a node cannot start joining the farm until it
// has resolved all of its join addresses.
const clusterLookupTimeout = time.Second

// ClusterDNS identifies a Kubernetes cluster's DNS server, which is used only for Service names. Other names use the
// host's resolver, which works even before a new node has a pod network.
type ClusterDNS struct {
	Server string // ip:port; empty to disable
	Domain string // such as cluster.local
}

// serviceName returns the fully qualified form of host and reports whether the cluster DNS should resolve it.
func (c ClusterDNS) serviceName(host string) (string, bool) {
	name := strings.ToLower(strings.TrimSuffix(host, "."))
	if strings.HasSuffix(name, ".svc") {
		name += "." + c.Domain
	}
	return name + ".", c.Server != "" && strings.HasSuffix(name, ".svc."+c.Domain)
}

func (c ClusterDNS) resolver() *net.Resolver {
	return &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, network, c.Server)
	}}
}

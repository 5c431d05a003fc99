package testfarm

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
)

// ChangeUpstream returns an option that modifies a node's docker.io upstream with the given function.
func ChangeUpstream(change func(*mirror.Upstream)) func(*node.Config) {
	return func(c *node.Config) {
		u := c.Mirror.Upstreams[oci.DockerHub]
		change(&u)
		c.Mirror.Upstreams[oci.DockerHub] = u
	}
}

// HubAsOther returns upstream settings for mirroring the mock Docker Hub under a name other than docker.io.
func HubAsOther(c *node.Config) mirror.Upstream {
	u := c.Mirror.Upstreams[oci.DockerHub]
	u.Client.URL = "https://registry-1.docker.io"
	return u
}

// WithRegistryTLS makes a node serve its registry over TLS on port 5443, using its farm certificate.
func WithRegistryTLS(c *node.Config) {
	c.Registry.Listen = []string{"127.0.0.1:5000", "0.0.0.0:5443"}
	c.RegistryTLS.Mode = node.TLSFarm
}

// AllWithRegistryTLS is WithRegistryTLS for Options.Change.
func AllWithRegistryTLS(_ int, c *node.Config) { WithRegistryTLS(c) }

func RegistryOverTLS(n *Node) string { return n.Host.IP().String() + ":5443" }

// ForgetAfter returns an Options.Change function that sets gossip.forget_after on every node.
func ForgetAfter(d time.Duration) func(int, *node.Config) {
	return func(_ int, c *node.Config) { c.Hosts.ForgetAfter = d }
}

// FullDisk returns an option that simulates a disk below its minimum free space. floor is the number of bytes that the
// cache can still hold.
func FullDisk(floor int64) func(int, *node.Config) {
	return func(_ int, c *node.Config) {
		c.Store.MinFreeBytes = 1 << 60
		c.Store.Floor = floor
	}
}

// WithoutUpstream makes the upstream unreachable from a node. The node still advertises upstream access to its peers.
func WithoutUpstream(c *node.Config) {
	u := c.Mirror.Upstreams[oci.DockerHub]
	u.Client.URL = "http://127.0.0.1:1"
	c.Mirror.Upstreams[oci.DockerHub] = u
	c.Egress = node.EgressYes
}

// SlowDown limits the upstream to rate bytes per second for one blob. It returns the fault ID.
func SlowDown(f *Farm, d oci.Digest, rate int64) string {
	return f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Ref: d.String(), Do: hub.Slow, Rate: rate})
}

// WithQuorum calls the given function, retrying while the catalog has no quorum, and returns its result. Any other
// error fails the test.
func WithQuorum[T any](t *testing.T, f *Farm, change func(context.Context) (T, error)) (result T) {
	t.Helper()
	f.Eventually("the catalog to have a quorum", func() bool {
		var err error
		result, err = change(t.Context())
		if apiErr, ok := errors.AsType[*adminapi.Error](err); ok && apiErr.Code == "no_quorum" {
			return false
		}
		if err != nil {
			t.Fatal(err)
		}
		return true
	})
	return result
}

//go:build system

package e2e

import (
	"context"
	"fmt"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

// Only users whom the upstream authorizes can pull a private image, whether or not the farm has cached it (P6). If they
// pull it through the farm on two hosts, it is downloaded from the upstream only once.
func TestPrivateImageRequiresUpstreamPermission(t *testing.T) {
	t.Parallel()
	settings := []authConfig{{credentials: true}}
	if testsize.Long() {
		settings = append(settings, authConfig{})
	}

	for _, p := range settings {
		t.Run(p.String(), func(t *testing.T) {
			t.Parallel()
			f := newPrivateFarm(t, 2, p, "containerd", "ctr", "podman", "skopeo")
			clients := [][]privateClient{f.privateClients(t, f.hosts[0]), f.privateClients(t, f.hosts[1])}

			for i, c := range clients[0] {
				t.Run(c.name, func(t *testing.T) { f.pullAsAll(t, uint64(70+i), c, clients[1][i]) })
			}
		})
	}
}

// pullAsAll pulls a private image with each host's client in turn: as alice, as bob, and anonymously. Only alice's
// pulls may succeed.
func (f *privateFarm) pullAsAll(t *testing.T, seed uint64, clients ...privateClient) {
	t.Helper()
	repo := fmt.Sprint("team/secret", seed)
	image := f.addPrivateImage(t, repo, seed)
	name := "docker.io/" + repo + ":1"
	checkOthersDenied := func(c privateClient) {
		t.Helper()
		for _, who := range []netfarm.Credentials{noAuth, bob} {
			f.checkDenied(t, c.name+" pull as unauthorized user "+who.User, repo, func(ctx context.Context) error {
				_, err := c.pull(ctx, who, name)
				return err
			})
		}
	}

	checkOthersDenied(clients[0])
	checkDownloadCount(t, f.hub, image, 0)

	for i, c := range clients {
		f.resetTraffic()
		f.within(t, pullTime, c.name+" pull as alice", func(ctx context.Context) error {
			got, err := c.pull(ctx, alice, name)
			return verifyImage(image, got, err)
		})
		requests := f.recorders[i].take()
		systemtest.Notef(t, "requests from alice's %s client to node %d:\n%s", c.name, i+1, requests)
		f.checkTraffic(t, c, image, repo, requests)
		checkOthersDenied(c)
	}

	times := int64(1)
	if !clients[0].usesFarm {
		times = int64(len(clients))
	}
	checkDownloadCount(t, f.hub, image, times)
}

// checkTraffic checks which credentials alice's client sent to the node and how many bytes the node served.
func (f *privateFarm) checkTraffic(t *testing.T, c privateClient, image *images.Image, repo string, requests traffic) {
	t.Helper()
	served := requests.forRepo(repo).bytesServed()
	switch {
	case c.usesFarm && served < image.UniqueBytes():
		t.Errorf("alice's %s client received %d bytes from the node; want at least %d",
			c.name, served, image.UniqueBytes())
	case !c.usesFarm && served > 0:
		t.Errorf("node served %d bytes to unauthenticated client %s; want 0", served, c.name)
	}

	if got := requests.countScheme("Basic") > 0; got != c.sendsPassword {
		t.Errorf("client %s sent a password to the node: got %t; want %t", c.name, got, c.sendsPassword)
	}
	if got := requests.countUser(alice.User) > 0; got != c.usesFarm {
		t.Errorf("client %s sent alice's credentials to the node: got %t; want %t", c.name, got, c.usesFarm)
	}
}

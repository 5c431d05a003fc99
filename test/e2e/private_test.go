//go:build system

package e2e

import (
	"context"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

// alice pulls a private image with each client on two hosts, and the image crosses the upstream link once. bob and
// anonymous clients get nothing, neither before nor after that (P6).
func TestPrivateImagesAreForThoseWhomTheUpstreamGivesThem(t *testing.T) {
	t.Parallel()
	settings := []privacy{{credentials: true}, {bearer: true}}
	if testsize.Long() {
		settings = append(settings, privacy{}, privacy{bearer: true, credentials: true})
	}
	for _, p := range settings {
		t.Run(p.String(), func(t *testing.T) {
			t.Parallel()
			f := newPrivateFarm(t, 2, p, "containerd", "ctr", "podman", "skopeo")
			clients := [][]privateClient{
				f.privateClients(t, f.hosts[0], p.bearer), f.privateClients(t, f.hosts[1], p.bearer),
			}
			for i, c := range clients[0] {
				t.Run(c.name, func(t *testing.T) { f.pullAsAll(t, uint64(70+i), c, clients[1][i]) })
			}
		})
	}
}

// pullAsAll pulls an image with each client, on the first and then on the second host, as alice, as bob and without a
// login.
func (f *privateFarm) pullAsAll(t *testing.T, seed uint64, clients ...privateClient) {
	t.Helper()
	repo := "team/" + clients[0].name
	image, name := f.private(t, repo, seed), "docker.io/"+repo+":1"
	strangers := func(c privateClient) {
		t.Helper()
		for _, who := range []netfarm.Credentials{nobody, bob} {
			f.refuses(t, c.name+" of "+who.User, repo, func(ctx context.Context) error {
				_, err := c.pull(ctx, who, name)
				return err
			})
		}
	}
	strangers(clients[0])
	checkCrossed(t, f.hub, image, 0)
	for at, c := range clients {
		f.forgetTraffic()
		f.within(t, pullTime, c.name+" of alice", func(ctx context.Context) error {
			got, err := c.pull(ctx, alice, name)
			return isImage(image, got, err)
		})
		said := f.recorders[at].take()
		systemtest.Notef(t, "alice's %s and node %d:\n%s", c.name, at+1, said)
		f.checkTraffic(t, c, image, repo, said)
		strangers(c)
	}
	times := int64(1)
	if !clients[0].byFarm {
		times = int64(len(clients))
	}
	checkCrossed(t, f.hub, image, times)
}

// checkTraffic checks the requests of alice's client and the responses of the node.
func (f *privateFarm) checkTraffic(t *testing.T, c privateClient, image *images.Image, repo string, said traffic) {
	t.Helper()
	given := said.about(repo).given()
	switch {
	case c.byFarm && given < image.UniqueBytes():
		t.Errorf("the node gave alice's %s %d bytes; want the image's %d", c.name, given, image.UniqueBytes())
	case !c.byFarm && given > 0:
		t.Errorf("the node gave %d bytes to a %s that sent it nobody's credentials", given, c.name)
	}
	if got := said.with("Basic") > 0; got != c.password {
		t.Errorf("%s sent the node alice's password: %t; want %t", c.name, got, c.password)
	}
	if got := said.of(alice.User) > 0; got != c.byFarm {
		t.Errorf("%s sent the node credentials of alice's: %t; want %t", c.name, got, c.byFarm)
	}
}

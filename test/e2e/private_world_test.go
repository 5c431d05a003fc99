//go:build system

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// alice and the farm's own user may read private images. bob may not. nobody stands for no login.
var (
	alice     = netfarm.Credentials{User: "alice", Password: "a-pass"}
	bob       = netfarm.Credentials{User: "bob", Password: "b-pass"}
	farmLogin = netfarm.Credentials{User: "farm", Password: "f-pass"}
	nobody    = netfarm.Credentials{}
)

// tokenRealm is the URL of the stand-in's token service.
const tokenRealm = "https://auth.docker.io:444/token"

// A privateFarm is a farm whose Docker Hub has private images. Each node has a recorder in front of it.
type privateFarm struct {
	*world
	hosts     []*netfarm.Host
	running   []*netfarm.Node
	recorders []*recorder
}

// privacy is the configuration of the nodes of a privateFarm.
type privacy struct {
	credentials bool   // the farm has some of its own
	bearer      bool   // mirror_auth
	upstream    string // more keys of docker.io's, as "key: value, "
}

func (p privacy) String() string {
	text := "default mirror_auth"
	if p.bearer {
		text = "mirror_auth bearer"
	}
	if p.credentials {
		return text + ", the farm has credentials"
	}
	return text + ", only users have credentials"
}

// newPrivateFarm starts a farm of n hosts.
func newPrivateFarm(t *testing.T, n int, p privacy, needs ...string) *privateFarm {
	t.Helper()
	w := newWorld(t, needs...)
	for _, user := range []netfarm.Credentials{alice, bob, farmLogin} {
		w.hub.SetPassword(user.User, user.Password)
	}
	upstream, mirror := p.upstream+"auth_realm: "+tokenRealm+", auth_service: registry.docker.io", ""
	if p.credentials {
		file := filepath.Join(w.farm.Dir(), "farm-password")
		if err := os.WriteFile(file, []byte(farmLogin.Password), 0o600); err != nil {
			t.Fatal(err)
		}
		upstream += fmt.Sprintf(", username: %s, password_file: %s", farmLogin.User, file)
	}
	if p.bearer {
		mirror = "mirror_auth: bearer\n"
	}
	f := &privateFarm{world: w, hosts: w.hosts(t, "h", n)}
	for _, h := range f.hosts {
		f.recorders = append(f.recorders, w.recorder(t, h))
	}
	f.running = w.nodes(t, f.hosts, fmt.Sprintf("%supstreams: {docker.io: {%s}}\n", mirror, upstream),
		listenBehindRecorder)
	return f
}

// private adds an image to a repository that only alice and the farm may read.
func (f *privateFarm) private(t *testing.T, repo string, seed uint64) *images.Image {
	t.Helper()
	f.hub.SetReaders(repo, alice.User, farmLogin.User)
	return f.open(t, repo, seed)
}

// open adds an image to a repository.
func (f *privateFarm) open(t *testing.T, repo string, seed uint64) *images.Image {
	t.Helper()
	return f.image(t, f.hub, repo, "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(seed, 3*mib, mib, 2048)})
}

// refuses fails the test unless pull fails within pullTime and the nodes have sent no content of the repository.
func (f *privateFarm) refuses(t *testing.T, what, repo string, pull func(context.Context) error) {
	t.Helper()
	f.forgetTraffic()
	ctx, cancel := context.WithTimeout(f.ctx, pullTime)
	defer cancel()
	err := pull(ctx)
	switch {
	case err == nil:
		t.Errorf("%s: got the image", what)
	case ctx.Err() != nil:
		t.Errorf("%s: %v; want a refusal within %v", what, err, pullTime)
	}
	for i, w := range f.recorders {
		if said := w.take().about(repo); said.given() > 0 {
			t.Errorf("%s: node %d gave away %d bytes:\n%s", what, i+1, said.given(), said)
		}
	}
}

// forgetTraffic deletes all recorded exchanges.
func (f *privateFarm) forgetTraffic() {
	for _, w := range f.recorders {
		w.take()
	}
}

// checkCrossed fails the test unless the registry has sent each blob of the image exactly that many times.
func checkCrossed(t *testing.T, registry *hub.Hub, image *images.Image, times int64) {
	t.Helper()
	stats := registry.Stats()
	for _, b := range image.Blobs() {
		if got := stats.Blobs[b.Digest.String()]; got.Bytes != times*b.Size {
			t.Errorf("blob %s: %d bytes crossed the upstream link in %d requests; want %d times %d",
				b.Digest, got.Bytes, got.Gets, times, b.Size)
		}
	}
}

// isImage returns err, or an error when got is neither the image's id nor its digest.
func isImage(image *images.Image, got string, err error) error {
	got = strings.TrimPrefix(strings.TrimSpace(got), "sha256:")
	if err == nil && got != image.Config.Digest.Hex() && got != image.Digest.Hex() {
		err = errors.New("got " +
			got + "; want configuration " + image.Config.Digest.Hex() + " or manifest " + image.Digest.Hex())
	}
	return err
}

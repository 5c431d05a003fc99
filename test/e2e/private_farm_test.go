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
	"github.com/pullonce/pullonce/test/systemtest"
)

// alice and farmUser may read private images, but bob may not. noAuth represents an anonymous client.
var (
	alice    = netfarm.Credentials{User: "alice", Password: "a-pass"}
	bob      = netfarm.Credentials{User: "bob", Password: "b-pass"}
	farmUser = netfarm.Credentials{User: "farm", Password: "f-pass"}
	noAuth   = netfarm.Credentials{}
)

// tokenRealm is the URL of the mock registry's token service.
const tokenRealm = "https://auth.docker.io:444/token"

// A privateFarm is a farm whose mock Docker Hub has private images. Each node is behind a recording proxy.
type privateFarm struct {
	*world
	hosts     []*netfarm.Host
	running   []*netfarm.Node
	recorders []*recorder
}

// authConfig holds the authentication settings for the nodes in a privateFarm.
type authConfig struct {
	credentials bool   // whether the farm has its own upstream credentials
	upstream    string // additional settings for the docker.io upstream, formatted as "key: value, "
}

func (p authConfig) String() string {
	if p.credentials {
		return "with farm credentials"
	}
	return "without farm credentials"
}

// newPrivateFarm starts a farm of n hosts with the authentication settings in p. needs lists the programs that the test
// requires.
func newPrivateFarm(t *testing.T, n int, p authConfig, needs ...string) *privateFarm {
	t.Helper()
	w := newWorld(t, needs...)
	for _, user := range []netfarm.Credentials{alice, bob, farmUser} {
		w.hub.SetPassword(user.User, user.Password)
	}

	upstream := p.upstream + "auth_realm: " + tokenRealm + ", auth_service: registry.docker.io"
	if p.credentials {
		file := filepath.Join(w.farm.Dir(), "farm-password")
		if err := os.WriteFile(file, []byte(farmUser.Password), 0o600); err != nil {
			t.Fatal(err)
		}
		upstream += fmt.Sprintf(", username: %s, password_file: %s", farmUser.User, file)
	}

	f := &privateFarm{world: w, hosts: w.hosts(t, "h", n)}
	for _, h := range f.hosts {
		f.recorders = append(f.recorders, w.recorder(t, h))
	}
	f.running = w.nodes(t, f.hosts, fmt.Sprintf("upstreams: {docker.io: {%s}}\n", upstream), listenBehindRecorder)
	return f
}

// addPrivateImage adds an image to a repository that only alice and the farm may read.
func (f *privateFarm) addPrivateImage(t *testing.T, repo string, seed uint64) *images.Image {
	t.Helper()
	f.hub.SetReaders(repo, alice.User, farmUser.User)
	return f.addImage(t, repo, seed)
}

// addImage adds an image to an upstream repository without changing the repository's permissions.
func (f *privateFarm) addImage(t *testing.T, repo string, seed uint64) *images.Image {
	t.Helper()
	return f.image(t, f.hub, repo, "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(seed, 3*mib, mib, 2048)})
}

// checkDenied is like checkNotServed, but also checks that the client reports an authorization error.
func (f *privateFarm) checkDenied(t *testing.T, what, repo string, pull func(context.Context) error) {
	t.Helper()
	f.checkNotServed(t, what, repo, func(ctx context.Context) error {
		err := pull(ctx)
		if err != nil && !systemtest.IsAccessDenied(err) {
			t.Errorf("%s = %v; want an authorization error", what, err)
		}
		return err
	})
}

// checkNotServed checks that pull requests the repository from a node, receives none of its content, and fails within
// pullTime.
func (f *privateFarm) checkNotServed(t *testing.T, what, repo string, pull func(context.Context) error) {
	t.Helper()
	f.resetTraffic()
	ctx, cancel := context.WithTimeout(f.ctx, pullTime)
	defer cancel()

	err := pull(ctx)
	switch {
	case err == nil:
		t.Errorf("%s succeeded; want an error", what)
	case ctx.Err() != nil:
		t.Errorf("%s timed out: %v; want it to fail within %v", what, err, pullTime)
	}

	received := 0
	for i, w := range f.recorders {
		requests := w.take().forRepo(repo)
		received += len(requests)
		if requests.bytesServed() > 0 {
			t.Errorf("%s: node %d served %d bytes of the private image; want 0:\n%s",
				what, i+1, requests.bytesServed(), requests)
		}
	}
	if received == 0 {
		t.Errorf("%s: nodes received no requests for %s (pull error: %v); want at least 1", what, repo, err)
	}
}

// resetTraffic deletes all recorded exchanges.
func (f *privateFarm) resetTraffic() {
	for _, w := range f.recorders {
		w.take()
	}
}

// checkDownloadCount checks that the registry sent each of the image's blobs exactly the given number of times.
func checkDownloadCount(t *testing.T, registry *hub.Hub, image *images.Image, times int64) {
	t.Helper()
	stats := registry.Stats()
	for _, b := range image.Blobs() {
		if got := stats.Blobs[b.Digest.String()]; got.Bytes != times*b.Size {
			t.Errorf("blob %s: upstream sent %d bytes in %d requests; want %d copies of %d bytes",
				b.Digest, got.Bytes, got.Gets, times, b.Size)
		}
	}
}

// verifyImage returns err if it is not nil. Otherwise, it verifies that got is the image's ID or manifest digest.
func verifyImage(image *images.Image, got string, err error) error {
	got = strings.TrimPrefix(strings.TrimSpace(got), "sha256:")
	if err == nil && got != image.Config.Digest.Hex() && got != image.Digest.Hex() {
		err = errors.New("image ID = " + got + "; want config digest " + image.Config.Digest.Hex() +
			" or manifest digest " + image.Digest.Hex())
	}
	return err
}

//go:build system

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// This comment describes how dockerd 20.10 authenticates to a mirror, based on these tests and its source code.
//
// For each pull, dockerd requests /v2/ without credentials from each endpoint: first the mirrors, then Docker Hub. It
// ignores challenges in any other response. The node responds with 200, so dockerd never sends it an Authorization
// header. The node therefore returns 401 for private images, and dockerd restarts the pull at Docker Hub with the
// user's token. If that fails too, users see Docker Hub's error.

// pullAndRemove returns a function that pulls an image with Docker and then removes it from the engine.
func pullAndRemove(docker *netfarm.Docker, image string) func(context.Context) error {
	return func(ctx context.Context) error {
		if err := docker.Pull(ctx, image); err != nil {
			return err
		}
		_, err := docker.CLI(ctx, "rmi", image)
		return err
	}
}

// loginAll logs the user in to Docker Hub on every daemon and returns the authenticated clients.
func (f *privateFarm) loginAll(t *testing.T, daemons []*netfarm.Docker, who netfarm.Credentials) []*netfarm.Docker {
	t.Helper()
	clients := make([]*netfarm.Docker, len(daemons))
	onAll(t, daemons, func(i int, d *netfarm.Docker) (err error) {
		clients[i], err = d.Login(f.ctx, who)
		return err
	})
	return clients
}

// withoutMirror starts dockerd on a new host that has no node and no mirror configuration.
func (f *privateFarm) withoutMirror(t *testing.T) *netfarm.Docker {
	t.Helper()
	daemon, err := f.world.hosts(t, "plain", 1)[0].StartDockerd(f.ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	return daemon
}

// daemonError returns the part of a docker client's error that comes from the daemon. It fails the test if err is nil
// or has another source.
func daemonError(t *testing.T, what string, err error) string {
	t.Helper()
	_, message, found := strings.Cut(fmt.Sprint(err), "Error response from daemon: ")
	if !found {
		t.Errorf("%s = %v; want an error from the daemon", what, err)
	}
	return message
}

// checkDockerDenied checks that bob and anonymous users cannot pull the private image, and that Docker reports the same
// errors as it does without a mirror.
func (f *privateFarm) checkDockerDenied(
	t *testing.T, docker, asBob []*netfarm.Docker, plain, plainAsBob *netfarm.Docker,
) {
	t.Helper()
	const repo, name = "team/secret", "team/secret:1"
	for who, all := range map[string]struct {
		plain  *netfarm.Docker
		docker []*netfarm.Docker
	}{"anonymous": {plain, docker}, "bob": {plainAsBob, asBob}} {
		want := daemonError(t, "docker pull without a mirror as "+who, all.plain.Pull(f.ctx, name))
		for _, d := range all.docker {
			var got error
			f.checkDenied(t, "docker pull as "+who, repo, func(ctx context.Context) error {
				got = d.Pull(ctx, name)
				return got
			})
			if message := daemonError(t, "docker pull as "+who, got); message != want {
				t.Errorf("docker pull as %s: error = %q; want %q (the error without a mirror)", who, message, want)
			}
		}
	}
}

// By default, dockerd pulls private images directly from Docker Hub, because the node never asks it for credentials.
// The node must serve it only public images, even if the farm's own Docker Hub account can read private images.
func TestPrivateImageBypassesFarmByDefaultInDocker(t *testing.T) {
	t.Parallel()
	f := newPrivateFarm(t, 2, authConfig{credentials: true}, "dockerd", "docker")
	docker := f.dockerds(t, f.hosts)
	plain := f.withoutMirror(t)
	asAlice := f.loginAll(t, docker, alice)
	asBob := f.loginAll(t, append(docker[:2:2], plain), bob)
	secret := f.addPrivateImage(t, "team/secret", 80)
	public := f.addImage(t, "library/app", 81)

	f.checkDockerDenied(t, docker, asBob[:2], plain, asBob[2])
	checkDownloadCount(t, f.hub, secret, 0)

	f.resetTraffic()
	before := f.hub.Stats().ByUser[alice.User].Requests
	for _, d := range asAlice {
		f.within(t, pullTime, "docker pull of private image as alice", pullAndRemove(d, "team/secret:1"))
	}
	checkDownloadCount(t, f.hub, secret, int64(len(docker)))
	if got := f.hub.Stats().ByUser[alice.User].Requests - before; got < int64(len(secret.Blobs())) {
		t.Errorf("Docker Hub received %d requests from alice; want at least %d (1 per blob)", got, len(secret.Blobs()))
	}

	for _, d := range []*netfarm.Docker{docker[0], asAlice[0], asBob[1]} {
		f.within(t, pullTime, "docker pull of public image", pullAndRemove(d, "app:1"))
	}
	checkDownloadCount(t, f.hub, public, 1)

	for i, w := range f.recorders {
		requests := w.take()
		if requests.countScheme("") > 0 {
			t.Errorf("node %d received credentials from dockerd; want only anonymous requests:\n%s", i+1, requests)
		}
		if served := requests.forRepo("team/secret").bytesServed(); served > 0 {
			t.Errorf("node %d served %d bytes of the private image; want 0:\n%s", i+1, served, requests)
		}
		if served := requests.forRepo("library/app").bytesServed(); served < public.UniqueBytes() {
			t.Errorf("node %d served %d bytes of the public image; want at least %d:\n%s",
				i+1, served, public.UniqueBytes(), requests)
		}
	}

	f.checkDockerDenied(t, docker, asBob[:2], plain, asBob[2])

	err := process.Poll(f.ctx, func(ctx context.Context) error {
		s, err := f.running[0].Status(ctx)
		if err == nil && !slices.Equal(s.DeniedPrivateRepositories, []string{"docker.io/team/secret"}) {
			return fmt.Errorf("DeniedPrivateRepositories = %q; want only docker.io/team/secret; status summary: %q",
				s.DeniedPrivateRepositories, s.Summary)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	awaitCatalog(t, f.running...)
	for _, args := range [][]string{{"warm", "--pin", "team/secret:1"}, {"pin", "team/secret:1"}} {
		if out := f.p2pctl(t, args...); !strings.Contains(out, "--proxy") {
			t.Errorf("p2pctl %v printed:\n%s\nwant a warning that mentions --proxy", args, out)
		}
	}
}

// Docker must report the same error with and without the mirror for a user's mistake, such as a misspelled image name.
// This needs a test because, with the containerd image store, Docker can show the mirror's error to the user.
func TestDocker29ReportsSameErrorsWithAndWithoutFarm(t *testing.T) {
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	f := newPrivateFarm(t, 1, authConfig{}, docker29+"/dockerd")
	plainHost := f.world.hosts(t, "plain", 1)[0]
	plainHost.UsePrograms(docker29)
	f.hosts[0].UsePrograms(docker29)
	plain, err := plainHost.StartDockerd(f.ctx, nil)
	if err != nil {
		t.Fatal(err)
	}

	anonymous := append(f.dockerds(t, f.hosts), plain)
	asAlice := f.loginAll(t, anonymous, alice)
	asBob := f.loginAll(t, anonymous, bob)
	f.addPrivateImage(t, "team/secret", 87)
	f.hub.SetReaders("library/ngnix", farmUser.User) // Docker Hub treats an unknown repository like a private one
	f.hub.SetPassword(bob.User, "changed")

	for _, c := range []struct {
		name, image string
		dockers     []*netfarm.Docker // the first uses the mirror, and the second pulls directly
		mayBeDenied bool
	}{
		{"misspelled repository", "ngnix", anonymous, false},
		{"missing private tag", "team/secret:2", asAlice, false},
		{"outdated password", "team/secret:1", asBob, true},
	} {
		f.resetTraffic()
		got := daemonError(t, c.name+": docker pull", c.dockers[0].Pull(f.ctx, c.image))
		t.Logf("%s: Docker reported: %s", c.name, got)
		if len(f.recorders[0].take()) == 0 {
			t.Errorf("%s: node received no requests from Docker; want at least 1", c.name)
		}

		directErr := c.dockers[1].Pull(f.ctx, c.image)
		if c.mayBeDenied && directErr != nil && strings.Contains(got, "pull access denied") {
			continue // docs/compatibility.md describes this difference
		}
		if want := daemonError(t, c.name+": docker pull without a mirror", directErr); got != want {
			t.Errorf("%s: docker pull error = %q; want %q (the error without a mirror)", c.name, got, want)
		}
	}
}

// p2pctl runs p2pctl on the last host and returns its output.
func (f *privateFarm) p2pctl(t *testing.T, args ...string) string {
	t.Helper()
	h := f.hosts[len(f.hosts)-1]
	out, err := h.Run(f.ctx,
		netfarm.Spec{Args: append([]string{f.programs.p2pctl, "--socket", h.AdminSocket()}, args...)})
	if err != nil {
		t.Fatalf("p2pctl %v: %v", args, err)
	}
	return out
}

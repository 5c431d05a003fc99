//go:build system

package e2e

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

// How dockerd 20.10 logs in at a mirror, as observed here and in its source:
//
// For each pull, dockerd requests /v2/ without credentials from each endpoint: first the mirrors, then Docker Hub. Only
// the challenge in this response counts. After 200 it never sends an Authorization header to this endpoint. After a
// Bearer challenge it fetches a token from the realm, with the user's login for Docker Hub if there is one, and sends
// the token with all requests of this pull. When the mirror or the token service fails, dockerd starts the pull anew at
// the next endpoint, so users see the error of Docker Hub.
//
//   - Without a challenge, the node answers 401 for private images, and dockerd gets them from Docker Hub with the
//     user's token.
//   - After a challenge, dockerd gets all images from the node with a token, which is anonymous without a login. The
//     same is true for names that begin with 127.0.0.1:5000. If the token service is down, it gets nothing.
//
// containerd does not request /v2/, so it gets public images in both cases.

// dockerPulls returns a function that pulls an image with docker and then deletes it there.
func dockerPulls(docker *netfarm.Docker, image string) func(context.Context) error {
	return func(ctx context.Context) error {
		if err := docker.Pull(ctx, image); err != nil {
			return err
		}
		_, err := docker.CLI(ctx, "rmi", image)
		return err
	}
}

// dockersOf logs a user in at Docker Hub on all hosts, and returns clients with this login.
func (f *privateFarm) dockersOf(t *testing.T, daemons []*netfarm.Docker, who netfarm.Credentials) []*netfarm.Docker {
	t.Helper()
	as := make([]*netfarm.Docker, len(daemons))
	onAll(t, daemons, func(i int, d *netfarm.Docker) (err error) {
		as[i], err = d.Login(f.ctx, who)
		return err
	})
	return as
}

// withoutMirror returns a dockerd on a host without a node.
func (f *privateFarm) withoutMirror(t *testing.T) *netfarm.Docker {
	t.Helper()
	daemon, err := f.world.hosts(t, "plain", 1)[0].StartDockerd(f.ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	return daemon
}

// daemonError returns the part of a docker client's error that comes from the daemon.
func daemonError(err error) string {
	if err == nil {
		return "no error"
	}
	_, said, _ := strings.Cut(err.Error(), "Error response from daemon: ")
	return said
}

// checkRefusals fails the test unless docker refuses to pull for bob and without a login, with the same errors as
// without a mirror.
func (f *privateFarm) checkRefusals(t *testing.T, docker, ofBob []*netfarm.Docker, plain, plainOfBob *netfarm.Docker) {
	t.Helper()
	const repo, name = "team/secret", "team/secret:1"
	for who, all := range map[string]struct {
		plain  *netfarm.Docker
		docker []*netfarm.Docker
	}{"nobody": {plain, docker}, "bob": {plainOfBob, ofBob}} {
		want := daemonError(all.plain.Pull(f.ctx, name))
		for _, d := range all.docker {
			var got error
			f.refuses(t, "docker of "+who, repo, func(ctx context.Context) error {
				got = d.Pull(ctx, name)
				return got
			})
			if said := daemonError(got); said != want {
				t.Errorf("docker of %s says %q; without a mirror it says %q", who, said, want)
			}
		}
	}
}

// The node does not ask for a login. Then dockerd sends none, and gets private images from Docker Hub. The node serves
// it only public images, although the farm may read more.
func TestDockerGetsPrivateImagesFromTheHubUnlessAskedToLogIn(t *testing.T) {
	t.Parallel()
	f := newPrivateFarm(t, 2, privacy{credentials: true}, "dockerd", "docker")
	docker, plain := f.dockerds(t, f.hosts), f.withoutMirror(t)
	ofAlice, ofBob := f.dockersOf(t, docker, alice), f.dockersOf(t, append(docker[:2:2], plain), bob)
	secret, public := f.private(t, "team/secret", 80), f.open(t, "library/app", 81)

	f.checkRefusals(t, docker, ofBob[:2], plain, ofBob[2])
	checkCrossed(t, f.hub, secret, 0)
	f.forgetTraffic()
	asAlice := f.hub.Stats().ByUser[alice.User].Requests
	for _, d := range ofAlice {
		f.within(t, pullTime, "docker of alice, private", dockerPulls(d, "team/secret:1"))
	}
	checkCrossed(t, f.hub, secret, int64(len(docker)))
	if got := f.hub.Stats().ByUser[alice.User].Requests - asAlice; got < int64(len(secret.Blobs())) {
		t.Errorf("Docker Hub answered %d requests in alice's name; want one for each blob at least", got)
	}
	for _, d := range []*netfarm.Docker{docker[0], ofAlice[0], ofBob[1]} {
		f.within(t, pullTime, "docker, public", dockerPulls(d, "app:1"))
	}
	checkCrossed(t, f.hub, public, 1)
	for i, w := range f.recorders {
		said := w.take()
		if said.with("") > 0 {
			t.Errorf("dockerd sent node %d credentials:\n%s", i+1, said)
		}
		if given := said.about("team/secret").given(); given > 0 {
			t.Errorf("node %d gave away %d bytes:\n%s", i+1, given, said)
		}
		if given := said.about("library/app").given(); given < public.UniqueBytes() {
			t.Errorf("node %d gave %d bytes of a public image; want %d:\n%s", i+1, given, public.UniqueBytes(), said)
		}
	}
	f.checkRefusals(t, docker, ofBob[:2], plain, ofBob[2])

	if err := process.Poll(f.ctx, func(ctx context.Context) error {
		s, err := f.running[0].Status(ctx)
		if err == nil && !slices.Equal(s.DeniedPrivateRepositories, []string{"docker.io/team/secret"}) {
			return fmt.Errorf("the status says %q; want it to name the private repository", s.Summary)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}

	hasCatalog(t, f.running...)
	for _, args := range [][]string{{"warm", "--pin", "team/secret:1"}, {"pin", "team/secret:1"}} {
		if out := f.p2pctl(t, args...); !strings.Contains(out, "--proxy") {
			t.Errorf("p2pctl %v printed\n%s\nwant a warning that names the proxy", args, out)
		}
	}
}

// With the containerd image store, Docker can report the mirror's error instead of Docker Hub's. A user's mistake must
// not look like a fault of the node.
func TestDocker29ReportsMistakesAsWithoutAMirror(t *testing.T) {
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	f := newPrivateFarm(t, 1, privacy{}, docker29+"/dockerd")
	plainHost := f.world.hosts(t, "plain", 1)[0]
	plainHost.UsePrograms(docker29)
	f.hosts[0].UsePrograms(docker29)
	plain, err := plainHost.StartDockerd(f.ctx, nil)
	if err != nil {
		t.Fatal(err)
	}
	anonymous := append(f.dockerds(t, f.hosts), plain)
	ofAlice, ofBob := f.dockersOf(t, anonymous, alice), f.dockersOf(t, anonymous, bob)
	f.private(t, "team/secret", 87)
	f.hub.SetReaders("library/ngnix", farmLogin.User) // Docker Hub treats an unknown repository like a private one
	f.hub.SetPassword(bob.User, "changed")

	for _, c := range []struct {
		name, image string
		dockers     []*netfarm.Docker // with the mirror, and without it
		mayBeDenied bool
	}{
		{"a typo", "ngnix", anonymous, false},
		{"a missing private tag", "team/secret:2", ofAlice, false},
		{"an old password", "team/secret:1", ofBob, true},
	} {
		f.forgetTraffic()
		got, want := daemonError(c.dockers[0].Pull(f.ctx, c.image)), daemonError(c.dockers[1].Pull(f.ctx, c.image))
		t.Logf("%s: %s", c.name, got)
		if len(f.recorders[0].take()) == 0 {
			t.Errorf("%s: Docker sent the node no request", c.name)
		}
		if c.mayBeDenied && strings.Contains(got, "pull access denied") {
			continue
		}
		if got != want {
			t.Errorf("%s: Docker says %q; without a mirror it says %q", c.name, got, want)
		}
	}
}

// The node asks for a login. Then users with permission get private images through the farm. The node sees tokens and
// never a password.
func TestDockerGetsPrivateImagesThroughAFarmThatAsksItToLogIn(t *testing.T) {
	t.Parallel()
	settings := []privacy{{bearer: true, credentials: true}}
	if testsize.Long() {
		settings = append(settings, privacy{bearer: true})
	}
	for _, p := range settings {
		t.Run(p.String(), func(t *testing.T) {
			t.Parallel()
			f := newPrivateFarm(t, 2, p, "dockerd", "docker")
			docker, plain := f.dockerds(t, f.hosts), f.withoutMirror(t)
			ofAlice, ofBob := f.dockersOf(t, docker, alice), f.dockersOf(t, append(docker[:2:2], plain), bob)
			secret, public := f.private(t, "team/secret", 82), f.open(t, "library/app", 83)
			f.checkChallenge(t)

			f.checkRefusals(t, docker, ofBob[:2], plain, ofBob[2])
			checkCrossed(t, f.hub, secret, 0)
			var said traffic
			for at, d := range ofAlice {
				f.forgetTraffic()
				f.within(t, pullTime, "docker of alice, private", dockerPulls(d, "team/secret:1"))
				here := f.recorders[at].take()
				if given := here.about("team/secret").given(); given < secret.UniqueBytes() {
					t.Errorf("node %d gave alice %d bytes; want %d:\n%s", at+1, given, secret.UniqueBytes(), here)
				}
				said = append(said, here...)
			}
			checkCrossed(t, f.hub, secret, 1)
			f.checkRefusals(t, docker, ofBob[:2], plain, ofBob[2])
			f.forgetTraffic()
			for _, d := range []*netfarm.Docker{docker[0], ofAlice[0], ofBob[1]} {
				f.within(t, pullTime, "docker, public", dockerPulls(d, "app:1"))
			}
			checkCrossed(t, f.hub, public, 1)
			for _, w := range f.recorders {
				said = append(said, w.take()...)
			}
			if said.with("Basic") > 0 || said.of(alice.User) == 0 {
				t.Errorf("the nodes were sent passwords or no tokens of alice's:\n%s", said)
			}
		})
	}
}

// checkChallenge fails the test unless each node names the configured token service in its challenge.
func (f *privateFarm) checkChallenge(t *testing.T) {
	t.Helper()
	const want = `Bearer realm="` + tokenRealm + `",service="registry.docker.io"`
	for _, h := range f.hosts {
		resp, err := h.Client().Get("http://127.0.0.1:5000/v2/")
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()
		if got := resp.Header.Get("WWW-Authenticate"); resp.StatusCode != http.StatusUnauthorized || got != want {
			t.Errorf("GET /v2/ of %s = %d, %s; want 401, %s", h.Name(), resp.StatusCode, got, want)
		}
	}
}

// A private tag is pinned, and then moves at Docker Hub. With mirror_auth bearer, Docker gets the pinned digest. While
// the token service is down, it still gets cached public images and hosted images.
func TestDockerGetsAPrivatePinAndSurvivesTheTokenService(t *testing.T) {
	t.Parallel()
	f := newPrivateFarm(t, 2, privacy{credentials: true, bearer: true}, "dockerd", "docker", "containerd", "ctr")
	hasCatalog(t, f.running...)
	docker := f.dockerds(t, f.hosts[:1])[0]
	ofAlice := f.dockersOf(t, []*netfarm.Docker{docker}, alice)[0]
	daemon, err := f.hosts[0].StartContainerd(f.ctx)
	if err != nil {
		t.Fatal(err)
	}
	pinned := f.private(t, "team/secret", 84)
	f.open(t, "library/app", 85)
	const pushed = "127.0.0.1:5000/farm.internal/team/app:1"
	push := func(ctx context.Context) error {
		if _, err := docker.CLI(ctx, "pull", "app:1"); err != nil {
			return err
		}
		if _, err := docker.CLI(ctx, "tag", "app:1", pushed); err != nil {
			return err
		}
		if _, err := docker.CLI(ctx, "push", pushed); err != nil {
			return err
		}
		_, err := docker.CLI(ctx, "rmi", "app:1", pushed)
		return err
	}
	pullPinned := func(ctx context.Context) error {
		if err := ofAlice.Pull(ctx, "team/secret:1"); err != nil {
			return err
		}
		id, err := ofAlice.ImageID(ctx, "team/secret:1")
		return isImage(pinned, id, err)
	}
	if out := f.p2pctl(t, "warm", "--pin", "team/secret:1"); strings.Contains(out, "is private") {
		t.Errorf("warm --pin printed\n%s\nwant no warning", out)
	}
	f.open(t, "team/secret", 86)
	f.within(t, pullTime, "docker of alice, pinned", pullPinned)
	f.within(t, pullTime, "docker, push", push)
	f.within(t, pullTime, "docker, what was pushed", dockerPulls(docker, pushed))

	for name, fault := range map[string]hub.Fault{
		"reset": {Kind: hub.Token, Do: hub.Down},
		"503":   {Kind: hub.Token, Do: hub.Status, Status: http.StatusServiceUnavailable},
		"hangs": {Kind: hub.Token, Do: hub.Hang},
	} {
		id := f.hub.MustFault(fault)
		f.within(t, pullTime, name+": docker, cached public", dockerPulls(docker, "app:1"))
		f.within(t, pullTime, name+": docker, what was pushed", dockerPulls(docker, pushed))
		f.within(t, pullTime, name+": ctr, cached public", func(ctx context.Context) error {
			_, err := ctrPull(ctx, daemon, nobody, "docker.io/library/app:1")
			return err
		})
		if err := f.hub.ClearFault(id); err != nil {
			t.Fatal(err)
		}
	}
	f.within(t, pullTime, "docker of alice, pinned, right after the outage", pullPinned)
	if said := f.recorders[0].take(); said.with("Basic") > 0 {
		t.Errorf("the node was sent a password:\n%s", said)
	}
}

// p2pctl runs that program on the last host, and returns its output.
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

//go:build system

package deb

import (
	"fmt"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/systemtest"
)

// maxExtraRequests limits the requests that a node adds to the first pull of an image from Gitea.
const maxExtraRequests = 20

// A giteaFarm is a farm without credentials whose upstream is Gitea.
type giteaFarm struct {
	*proxyFarm
	gitea   *gitea
	engines []giteaEngine
}

// A giteaEngine is the engine of one host, with its pull command for each user. The commands print the image's digest.
type giteaEngine struct {
	name                          string
	host                          *host
	asAlice, asMallory, anonymous string
}

// Images cross the link to a real registry once, and private ones reach only clients with rights (P1, P6).
func TestPullsFromGitea(t *testing.T) {
	systemtest.OnlyLong(t, "TestTheRegistryProxy pulls from a stand-in")
	t.Parallel()
	f := newGiteaFarm(t)
	direct := f.recordPulls(t)
	f.hosts[0].run(proxyOn)
	f.hosts[1].run(proxyOn)
	f.hosts[2].run("p2pctl setup containerd")

	runSteps(t, f.hosts, []step{
		{"a public image crosses once", func(t *testing.T) {
			name, image := f.push(t, "public/app")
			f.pullAtOnce(t, func(e giteaEngine) string { return e.anonymous + name })
			f.gitea.mustHaveSentOnce(t, image)
		}},
		{"a private image crosses once", func(t *testing.T) {
			name, image := f.push(t, "private/app")
			f.pullAtOnce(t, func(e giteaEngine) string { return e.asAlice + name })
			f.gitea.mustHaveSentOnce(t, image)
		}},
		{"all hosts follow a moved tag", func(t *testing.T) {
			for _, repo := range []string{"public/app", "private/app"} {
				name, image := f.push(t, repo)
				for _, e := range f.engines {
					e.host.until(image.Digest.String(), e.asAlice+name) // the old digest is valid for tag_ttl
				}
				f.gitea.mustHaveSentOnce(t, image)
			}
		}},
		{"a cached private image is refused without rights", f.refusesWithoutRights},
		{"a pull costs few more requests than without a node", func(t *testing.T) {
			for pull, requests := range f.recordPulls(t) {
				got, without := len(requests), len(direct[pull])
				systemtest.Notef(t, "%s: %d requests, and %d without a node", pull, got, without)
				if got > without+maxExtraRequests {
					t.Errorf("%s: %d requests, and %d without a node; want at most %d more:\n%s",
						pull, got, without, maxExtraRequests, strings.Join(requests, "\n"))
				}
			}
		}},
	})
}

// newGiteaFarm starts a farm of Docker 29, Docker 26 and containerd 2. The engines do not use their nodes yet.
func newGiteaFarm(t *testing.T) *giteaFarm {
	t.Helper()
	needs.Program(t, systemtest.Tool("gitea/bin/gitea"))
	f := &giteaFarm{proxyFarm: newProxyFarm(t, docker29, docker26, docker29)}
	f.gitea = f.startGitea(t)
	f.join("upstreams: {" + giteaName + ": {}}")
	for i, name := range []string{"Docker 29", "Docker 26"} {
		h := f.hosts[i]
		h.run("systemctl restart docker") // to read Gitea's certificate
		h.logIn(giteaName)
		f.engines = append(f.engines, giteaEngine{
			name:      name,
			host:      h,
			asAlice:   "docker pull ",
			asMallory: "docker --config /root/mallory pull ",
			anonymous: "docker --config /root/empty pull ",
		})
	}

	h := f.hosts[2] // it uses only the containerd that comes with Docker 29
	h.run("mkdir /disk/containerd && ln -s /disk/containerd /var/lib/containerd")
	h.run(startContainerd + "\nsystemctl stop docker")
	const pull = "ctr images pull --local --hosts-dir /etc/containerd/certs.d "
	f.engines = append(f.engines, giteaEngine{
		name:      "containerd",
		host:      h,
		asAlice:   pull + "--user alice:secret ",
		asMallory: pull + "--user mallory:secret ",
		anonymous: pull,
	})
	return f
}

// push pushes a new image of two layers to the tag "1" of a repository.
func (f *giteaFarm) push(t *testing.T, repo string) (name string, image *images.Image) {
	t.Helper()
	image = f.buildImage(t, 20<<20, 4096)
	// Every request carries the login, because Gitea resets the connection when it challenges a large upload.
	const url = "https://alice:secret@" + giteaName
	check(t, images.PushWith(f.hosts[0].ctx, f.gitea.client, image, url, repo, "1", images.Auth{}))
	return giteaName + "/" + repo + ":1", image
}

func (f *giteaFarm) pullAtOnce(t *testing.T, command func(giteaEngine) string) {
	t.Helper()
	var pulls errgroup.Group
	for _, e := range f.engines {
		pulls.Go(func() error {
			_, err := e.host.machine.Run(e.host.ctx, command(e))
			return err
		})
	}
	check(t, pulls.Wait())
}

// recordPulls lets each engine pull a new public and a new private image, and returns the requests of each pull.
func (f *giteaFarm) recordPulls(t *testing.T) map[string][]string {
	t.Helper()
	requests := map[string][]string{}
	for _, e := range f.engines {
		for _, organization := range []string{"public", "private"} {
			name, image := f.push(t, fmt.Sprint(organization, "/app", f.seed))
			f.gitea.takeRequests()
			e.host.mustSay(e.asAlice+name, image.Digest.String())
			requests[e.name+", "+organization] = f.gitea.takeRequests()
		}
	}
	return requests
}

func (f *giteaFarm) refusesWithoutRights(t *testing.T) {
	name, image := f.push(t, "private/secret")
	first := f.engines[0]
	first.host.run(first.asAlice + name + " && docker rmi " + name)
	for _, e := range f.engines {
		for _, reference := range []string{name, strings.TrimSuffix(name, ":1") + "@" + image.Digest.String()} {
			e.host.run("! " + e.anonymous + reference)
			e.host.run("! " + e.asMallory + reference)
		}
		e.host.run(e.asAlice + name)
		layer := fmt.Sprintf("127.0.0.1:5000/v2/private/secret/blobs/%s?ns=%s", image.Layers[0].Digest, giteaName)
		e.host.mustSay("curl -s -o /dev/null -w '%{http_code}' "+layer, "401")
	}
	f.gitea.mustHaveSentOnce(t, image)
}

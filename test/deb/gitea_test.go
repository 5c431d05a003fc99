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

// A giteaFarm is a farm that uses Gitea as its upstream. The nodes have no credentials of their own.
type giteaFarm struct {
	*proxyFarm
	gitea   *gitea
	engines []giteaEngine
}

// A giteaEngine describes a host's container engine and its pull command for each user. Each command prints the digest.
type giteaEngine struct {
	name                          string
	host                          *host
	asAlice, asMallory, anonymous string
}

// The farm downloads each image from a real registry only once, and serves private images only to authorized clients
// (P1, P6).
func TestPullsFromGiteaAreCachedAndAuthorized(t *testing.T) {
	systemtest.OnlyLong(t, "TestProxyLifecycle covers pulls from a mock registry")
	t.Parallel()
	f := newGiteaFarm(t)
	direct := f.recordPulls(t)
	f.hosts[0].run(proxyOn)
	f.hosts[1].run(proxyOn)
	f.hosts[2].run("p2pctl setup containerd")

	runSteps(t, f.hosts, []step{
		{"public image is downloaded once", func(t *testing.T) {
			name, image := f.push(t, "public/app")
			f.pullConcurrently(t, func(e giteaEngine) string { return e.anonymous + name })
			f.gitea.mustHaveSentOnce(t, image)
		}},
		{"private image is downloaded once", func(t *testing.T) {
			name, image := f.push(t, "private/app")
			f.pullConcurrently(t, func(e giteaEngine) string { return e.asAlice + name })
			f.gitea.mustHaveSentOnce(t, image)
		}},
		{"all hosts see updated tag", func(t *testing.T) {
			for _, repo := range []string{"public/app", "private/app"} {
				name, image := f.push(t, repo)
				for _, e := range f.engines {
					e.host.until(image.Digest.String(), e.asAlice+name) // the old digest is valid for tag_ttl
				}
				f.gitea.mustHaveSentOnce(t, image)
			}
		}},
		{"cached private image requires authorization", f.testUnauthorizedPulls},
		{"node adds few upstream requests", func(t *testing.T) {
			for pull, requests := range f.recordPulls(t) {
				got, without := len(requests), len(direct[pull])
				systemtest.Notef(t, "%s: pull made %d requests with a node and %d without", pull, got, without)
				if got > without+maxExtraRequests {
					t.Errorf("%s: pull made %d requests with a node and %d without; want at most %d extra:\n%s",
						pull, got, without, maxExtraRequests, strings.Join(requests, "\n"))
				}
			}
		}},
	})
}

// newGiteaFarm starts three hosts that run Docker 29, Docker 26 and containerd 2. The engines are not yet configured to
// pull through the farm.
func newGiteaFarm(t *testing.T) *giteaFarm {
	t.Helper()
	needs.Program(t, systemtest.Tool("gitea/bin/gitea"))
	f := &giteaFarm{proxyFarm: newProxyFarm(t, docker29, docker26, docker29)}
	f.gitea = f.startGitea(t)
	f.join("upstreams: {" + giteaName + ": {}}")

	for i, name := range []string{"Docker 29", "Docker 26"} {
		h := f.hosts[i]
		h.run("systemctl restart docker") // makes Docker load Gitea's certificate
		h.logIn(giteaName)
		f.engines = append(f.engines, giteaEngine{
			name:      name,
			host:      h,
			asAlice:   "docker pull ",
			asMallory: "docker --config /root/mallory pull ",
			anonymous: "docker --config /root/empty pull ",
		})
	}

	h := f.hosts[2] // this host uses only the containerd bundled with Docker 29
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

// push pushes a new two-layer image to repo with the tag "1".
func (f *giteaFarm) push(t *testing.T, repo string) (name string, image *images.Image) {
	t.Helper()
	image = f.buildImage(t, 20<<20, 4096)
	// Send credentials with every request, because Gitea resets the connection on a large unauthenticated upload.
	const url = "https://alice:secret@" + giteaName
	check(t, images.PushWith(f.hosts[0].ctx, f.gitea.client, image, url, repo, "1", images.Auth{}))
	return giteaName + "/" + repo + ":1", image
}

func (f *giteaFarm) pullConcurrently(t *testing.T, command func(giteaEngine) string) {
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

// recordPulls pulls a new public and a new private image with each engine. It returns each pull's upstream requests.
func (f *giteaFarm) recordPulls(t *testing.T) map[string][]string {
	t.Helper()
	requests := map[string][]string{}
	for _, e := range f.engines {
		for _, organization := range []string{"public", "private"} {
			name, image := f.push(t, fmt.Sprint(organization, "/app", f.seed))
			f.gitea.takeRequests()
			e.host.mustPrint(e.asAlice+name, image.Digest.String())
			requests[e.name+", "+organization] = f.gitea.takeRequests()
		}
	}
	return requests
}

func (f *giteaFarm) testUnauthorizedPulls(t *testing.T) {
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
		e.host.mustPrint("curl -s -o /dev/null -w '%{http_code}' "+layer, "401")
	}

	f.gitea.mustHaveSentOnce(t, image)
}

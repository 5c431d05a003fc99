package farmtest

import (
	"errors"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// These tests cover when a large layer is downloaded in ranges and when it is downloaded with a single request.

// A largeLayer identifies the layer of a single-layer image that is tagged "1".
type largeLayer struct {
	repo   string
	digest oci.Digest
}

func putLargeLayer(t *testing.T, f *testfarm.Farm, repo string, size int64) largeLayer {
	t.Helper()
	image := testfarm.PutImage(t, f, 6900, repo, "1", size)
	return largeLayer{repo: repo, digest: oci.MustDigest(image.Layers[0].Digest.String())}
}

// pull returns a function that requests the manifest and then the layer, without retries.
func (l largeLayer) pull(t *testing.T, header ...string) func(*testfarm.Node) error {
	return func(n *testfarm.Node) error {
		for _, object := range []string{"/manifests/1", "/blobs/" + l.digest.String()} {
			r := n.Request(t.Context(), http.MethodGet, l.repo+object, header...)
			if r.Err != nil || r.Status != http.StatusOK {
				return errors.Join(fmt.Errorf("GET %s at %s: status %d, %d bytes in %v",
					object, n.Name(), r.Status, r.Size, r.Took), r.Err)
			}
		}
		return nil
	}
}

// wantSent checks that the upstream sent at most limit bytes of the layer.
func (l largeLayer) wantSent(t *testing.T, f *testfarm.Farm, limit int64) {
	t.Helper()
	if got := testfarm.UpstreamBytes(f, l.digest); got > limit {
		t.Errorf("the upstream sent %d bytes of the layer; want at most %d", got, limit)
	}
}

// startWithPrivateRepo starts three hosts whose upstream has a private repository. change may be nil.
func startWithPrivateRepo(t *testing.T, cfg hub.Config, change func(int, *node.Config)) *testfarm.Farm {
	t.Helper()
	cfg.Users = map[string]string{"alice": "a-pass"}
	cfg.Private = map[string][]string{testfarm.SecretRepo: {"alice"}}
	return testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2, Hub: cfg, Change: change})
}

// The download of a private layer completes even if the client's token expires while it is running (P1, P3).
func TestLargeLayerSurvivesTokenExpiry(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const size = 40 * mib
	for name, c := range map[string]struct {
		hub       hub.Config
		seconds   int64
		onlyPeers bool
	}{
		"all hosts pull":                   {seconds: 440},
		"only non-owners pull":             {seconds: 440, onlyPeers: true, hub: hub.Config{NoRedirect: true}},
		"basic authentication":             {seconds: 440, hub: hub.Config{Basic: true}},
		"token expires during first range": {seconds: 1200, hub: hub.Config{NoRedirect: true}},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startWithPrivateRepo(t, c.hub, nil)
				layer := putLargeLayer(t, f, testfarm.SecretRepo, size)

				creds := []string{"Authorization", testfarm.BasicAuth("alice:a-pass")}
				if !c.hub.Basic {
					creds = testfarm.BearerOf(t, f, "alice", layer.repo)
				}
				hosts := f.Nodes
				if c.onlyPeers {
					hosts = f.Others(f.Owner(layer.digest))
				}

				rate := size / c.seconds
				f.Hub.SetRate(rate)
				took := testfarm.StartPulls(t, layer.pull(t, creds...), hosts...)()
				testfarm.WantWithin(t, "the pull", took, testfarm.TimeFor(size, rate)*103/100)
				layer.wantSent(t, f, size*101/100) // a second node may briefly download the slow layer too
			})
		})
	}
}

// If the node that is downloading a private layer fails, another node downloads only the remainder (P1).
func TestLargeLayerResumesAfterOwnerFailure(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size = 40 * mib
		f := startWithPrivateRepo(t, hub.Config{NoRedirect: true}, nil)
		layer := putLargeLayer(t, f, testfarm.SecretRepo, size)
		owner := f.Owner(layer.digest)
		creds := testfarm.BearerOf(t, f, "alice", layer.repo)
		f.Hub.SetRate(size / 440)

		wait := testfarm.StartPulls(t, layer.pull(t, creds...), f.Others(owner)...)
		time.Sleep(time.Minute)
		f.Kill(owner)
		wait()
		layer.wantSent(t, f, size+mib) // the owner's incomplete piece is lost
	})
}

// A layer is downloaded in parallel ranges if the download does not depend on a client's credentials.
func TestLargeLayerDownloadsInParallel(t *testing.T) {
	testsize.Heavy(t)
	t.Parallel()
	const size, ratePerConnection = 48 * mib, mib
	share := func(_ int, c *node.Config) {
		pattern, err := auth.ParsePattern(testfarm.SecretRepo)
		testfarm.NoError(t, err)
		testfarm.ChangeUpstream(func(u *mirror.Upstream) {
			u.Client.Username = "alice"
			u.Client.Password = "a-pass"
			u.Shared = []auth.Pattern{pattern}
		})(c)
	}

	for name, c := range map[string]struct {
		repo, user string
		change     func(int, *node.Config)
	}{
		"public":                  {repo: testfarm.OpenRepo},
		"public with credentials": {repo: testfarm.OpenRepo, user: "alice"},
		"shared":                  {repo: testfarm.SecretRepo, user: "alice", change: share},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startWithPrivateRepo(t, hub.Config{}, c.change)
				layer := putLargeLayer(t, f, c.repo, size)
				testfarm.SlowDown(f, layer.digest, ratePerConnection)

				peer := f.Others(f.Owner(layer.digest))[0]
				took := testfarm.StartPulls(t, layer.pull(t, testfarm.BearerOf(t, f, c.user, c.repo)...), peer)()
				testfarm.WantWithin(t, "the pull", took, testfarm.TimeFor(size, ratePerConnection)/2)
				layer.wantSent(t, f, size+2*mib) // a second node may briefly download the slow layer too
			})
		})
	}
}

// Some registries serve a range by reading the blob from its start. A pull from such a registry must take at most
// twice as long as a sequential download.
func TestLargeLayerToleratesSlowRangeRequests(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		const size, rate = 160 * mib, 8_000_000
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		layer := putLargeLayer(t, f, testfarm.OpenRepo, size)
		testfarm.SlowDown(f, layer.digest, rate)
		f.Hub.MustFault(hub.Fault{Kind: hub.Blob, Do: hub.SlowSeek, Rate: rate})

		took := testfarm.StartPulls(t, layer.pull(t), f.Nodes...)()
		testfarm.WantWithin(t, "the pull", took, 2*testfarm.TimeFor(size, rate))
		layer.wantSent(t, f, size)
	})
}

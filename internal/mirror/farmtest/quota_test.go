package farmtest

import (
	"context"
	"net/http"
	"strconv"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// Docker Hub's pull limit counts manifest downloads, but not HEAD requests. A farm downloads each manifest once,
// whereas direct pulls download it once per host. The README and docs/performance.md quote these counts.
func TestDeploymentDownloadsEachManifestOnce(t *testing.T) {
	t.Parallel()
	tests := []struct {
		name       string
		deployment quotaDeployment
		wantDirect int64
		wantFarm   int64
	}{
		{"concurrent", quotaDeployment{}, 20, 2},
		{"rolling", quotaDeployment{interval: 10 * time.Second}, 20, 2},
		{"podman", quotaDeployment{isPodman: true}, 20, 2},
		{"attestation", quotaDeployment{pullsAttestation: true}, 30, 3},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startDistantFarm(t, testfarm.Options{Servers: 3, Agents: 7})
				image := newAttested(t)
				testfarm.NoError(t, image.index.AddTo(f.Hub, testfarm.AppRepo, "1"))
				upstreamURL := func(*testfarm.Node) string { return f.Hub.URL() }

				if got := tt.deployment.run(t, f, image, upstreamURL); got != tt.wantDirect {
					t.Errorf("direct pulls downloaded %d manifests; want %d", got, tt.wantDirect)
				}

				if got := tt.deployment.run(t, f, image, (*testfarm.Node).URL); got != tt.wantFarm {
					t.Errorf("pulls through the farm downloaded %d manifests; want %d", got, tt.wantFarm)
				}

				time.Sleep(time.Minute) // let the cached tag expire
				if got := tt.deployment.run(t, f, image, (*testfarm.Node).URL); got != 0 {
					t.Errorf("pulls of the cached image downloaded %d manifests; want 0", got)
				}
			})
		})
	}
}

// A quotaDeployment describes how the hosts of a farm pull a multi-platform image that their engines do not have.
type quotaDeployment struct {
	interval         time.Duration // delay between the starts of consecutive pulls
	isPodman         bool          // get the index by tag, instead of resolving the tag with HEAD first
	pullsAttestation bool          // also pull the platform's attestation, as Docker 29 does
}

// run pulls the image on every host from the URL that source returns. It returns the number of manifest downloads
// from the upstream.
func (d quotaDeployment) run(
	t *testing.T, f *testfarm.Farm, image attestedImage, source func(*testfarm.Node) string,
) int64 {
	t.Helper()
	before := f.Hub.Stats().ManifestGets

	var pulls errgroup.Group
	for _, n := range f.Nodes {
		client := &pullState{
			isPodman: d.isPodman,
			client:   n.Client(),
			repo:     testfarm.AppRepo,
			hosts:    []string{source(n)},
			tokens:   map[string]string{},
		}
		pulls.Go(func() error { return d.pull(t.Context(), client, image) })
		time.Sleep(d.interval)
	}
	testfarm.NoError(t, pulls.Wait())

	return f.Hub.Stats().ManifestGets - before
}

func (d quotaDeployment) pull(ctx context.Context, client *pullState, image attestedImage) error {
	if _, err := client.run(ctx); err != nil { // resolves the tag and downloads the index
		return err
	}

	children := []*images.Image{image.platform}
	if d.pullsAttestation {
		children = append(children, image.attestation)
	}
	for _, child := range children {
		r, err := client.fetch(ctx, http.MethodGet, "manifests/"+child.Digest.String())
		if err != nil {
			return err
		}
		manifest, err := oci.ParseManifest(r.header.Get("Content-Type"), r.body)
		if err != nil {
			return err
		}

		for _, blob := range manifest.Blobs() {
			if _, err := client.fetch(ctx, http.MethodGet, "blobs/"+blob.Digest.String()); err != nil {
				return err
			}
		}
	}
	return nil
}

// Tags are resolved anonymously, which must not hide the quota of the farm's account. The notice lasts as long as the
// limit, even if no later response reports that account's quota.
func TestQuotaNoticeFollowsFarmAccount(t *testing.T) {
	testsize.Heavy(t)
	testfarm.TestFor(t, 9*time.Hour, func(t *testing.T) {
		o := testfarm.Options{Servers: 1, Hub: hub.Config{PullLimit: 11}}
		m := startMirrorFarm(t, o, testfarm.MirrorCredentials)
		for i := range 10 {
			testfarm.PutImage(t, m.Farm, uint64(i+1), testfarm.AppRepo, strconv.Itoa(i), 4*kB)
			testfarm.GetManifest(t, m.Server, testfarm.AppRepo+"/manifests/"+strconv.Itoa(i))
		}

		for _, wantNotice := range []bool{true, false} {
			time.Sleep(4 * time.Hour)
			testfarm.GetManifest(t, m.Server, testfarm.AppRepo+"/manifests/0") // cached, so it sends only HEAD
			if got := testfarm.WarningsOf(t, m.Farm, adminapi.WarnQuota); (got != "[]") != wantNotice {
				t.Errorf("quota notices = %s; want a notice: %t", got, wantNotice)
			}
		}
	})
}

package farmtest

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"testing"
	"time"

	ocispec "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	bundleType    = "application/vnd.dev.sigstore.bundle.v0.3+json"
	signPredicate = "https://sigstore.dev/cosign/sign/v1"
)

// attach adds a referrer of subject to the upstream repository Web, with the annotation that cosign 3 sets. It returns
// the referrer's digest.
func attach(t *testing.T, f *testfarm.Farm, subject *images.Image, artifactType, predicate string) string {
	t.Helper()
	data := fmt.Append(nil, subject.Digest, artifactType, predicate)
	artifact, err := images.Artifact(t.TempDir(), subject, artifactType, bundleType, data)
	testfarm.NoError(t, err)

	var m ocispec.Manifest
	testfarm.NoError(t, json.Unmarshal(artifact.Raw, &m))
	m.Annotations = map[string]string{"dev.sigstore.bundle.predicateType": predicate}
	artifact.Raw, err = json.Marshal(m)
	testfarm.NoError(t, err)
	artifact.Digest = artifact.Digest.Algorithm().FromBytes(artifact.Raw)
	artifact.Size = int64(len(artifact.Raw))

	testfarm.NoError(t, artifact.AddTo(f.Hub, testfarm.Web, ""))
	return artifact.Digest.String()
}

// wantBundle checks that n lists the bundle as a referrer of subject, and serves it.
func wantBundle(t *testing.T, n *testfarm.Node, subject *images.Image, bundle string) {
	t.Helper()
	r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/referrers/"+subject.Digest.String())
	if r.Status != http.StatusOK || !bytes.Contains(r.Body, []byte(bundle)) {
		t.Fatalf("GET referrers on %s = %d %s; want 200 with %s", n.Name(), r.Status, r.Body, bundle)
	}
	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, bundle))
}

// An image that cosign 3 has signed can be verified even if it is first pulled during an outage (P15).
func TestWarmCachesBundles(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: onAMD64})
		a := pushAttested(t, f)
		ofIndex := attach(t, f, a.index, bundleType, signPredicate)
		// In a fallback tag, some clients list the media type of the bundle's configuration.
		ofPlatform := attach(t, f, a.platform, ocispec.MediaTypeEmptyJSON, signPredicate)

		// Warming must wait for the delayed bundle.
		f.Hub.MustFault(hub.Fault{Ref: ofIndex, Do: hub.Delay, Wait: 2 * time.Second})
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		for _, n := range f.Nodes {
			wantBundle(t, n, a.index, ofIndex)
			wantBundle(t, n, a.platform, ofPlatform)
		}
	})
}

// Each manifest download counts against Docker Hub's pull limit, so the farm downloads only a few bundles, once each.
// Signatures take precedence over attestations.
func TestWarmLimitsBundleDownloads(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		image := testfarm.PutImage(t, f, 13400, testfarm.Web, "stable", 2048)
		sbom := attach(t, f, image, "application/spdx+json", "")
		var bundles []string
		for i := range 20 {
			bundles = append(bundles, attach(t, f, image, bundleType, fmt.Sprint("https://example.com/", i)))
		}
		signature := attach(t, f, image, bundleType, signPredicate)
		for i, n := range f.Nodes { // make the hosts list the referrers at different times
			n.Host.SetNetworkLink(simnet.NetworkLink{Delay: time.Duration(i) * 50 * time.Millisecond})
		}

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		time.Sleep(5 * time.Minute)

		stats := f.Hub.Stats()
		downloads := func(digests ...string) (sum int64) {
			for _, d := range digests {
				sum += stats.Manifests[testfarm.Web+"@"+d].Gets
			}
			return sum
		}
		got := [...]int64{downloads(signature), downloads(bundles...), downloads(sbom), stats.Referrers}
		if want := [...]int64{1, 7, 0, 1}; got != want {
			t.Errorf("downloads of the signature, other bundles, SBOM and referrers list = %v; want %v", got, want)
		}
	})
}

// A registry that does not answer referrers requests must not keep the signature tag from being cached (P15).
func TestWarmCachesSignatureIfReferrersHang(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		image := testfarm.PutImage(t, f, 13401, testfarm.Web, "stable", 2048)
		sign(t, f, image)
		f.Hub.MustFault(hub.Fault{Kind: hub.Referrers, Do: hub.Hang})

		start := time.Now()
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		testfarm.WantWithin(t, "warm-up", time.Since(start), 20*time.Second)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, signatureTag(image)))
	})
}

func TestBundleOfPinnedImageIsNotEvicted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		})
		image := testfarm.PutImage(t, f, 13402, testfarm.Web, "stable", 2048)
		bundle := attach(t, f, image, bundleType, signPredicate)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		time.Sleep(time.Minute) // let the server fetch the layers

		// After a restart, the node must protect the bundle without listing the referrers again.
		f.Hub.MustFault(hub.Fault{Kind: hub.Referrers, Do: hub.Status, Status: http.StatusServiceUnavailable})
		f.Nodes[0].Restart()
		for seed := range uint64(6) {
			testfarm.PullAt(t, testfarm.Web, testfarm.PutBlob(t, f, 13403+seed, 3*mib/2, testfarm.Web), f.Nodes...)
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		wantBundle(t, f.Nodes[0], image, bundle)
	})
}

package farmtest

import (
	"bytes"
	"fmt"
	"net/http"
	"slices"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

func signatureTag(i *images.Image) string { return "sha256-" + i.Digest.Encoded() + ".sig" }

// sign adds a cosign signature for subject to the upstream repository Web.
func sign(t *testing.T, f *testfarm.Farm, subject *images.Image) *images.Image {
	t.Helper()
	signature, err := images.Artifact(t.TempDir(), subject, "", "application/vnd.dev.cosign.simplesigning.v1+json",
		[]byte("signature of "+subject.Digest.String()))
	testfarm.NoError(t, err)
	testfarm.NoError(t, signature.AddTo(f.Hub, testfarm.Web, signatureTag(subject)))
	return signature
}

// wantTagStatus checks the response to a request for a tag in Web, and that it arrives before an engine's timeout.
func wantTagStatus(t *testing.T, n *testfarm.Node, tag string, want int) {
	t.Helper()
	r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/"+tag, testfarm.AcceptAll...)
	if r.Status != want || r.Took > engineTimeout {
		t.Errorf("GET %s on %s = %d after %v; want %d within %v", tag, n.Name(), r.Status, r.Took, want, engineTimeout)
	}
}

// Podman and CRI-O fail a pull if the request for its signature returns any error except "not found" (P15).
func TestSignatureStaysMissingDuringOutage(t *testing.T) {
	t.Parallel()
	for name, outage := range map[string]hub.Fault{
		"refused": {Do: hub.Refuse},
		"hang":    {Do: hub.Hang},
		"429":     {Do: hub.Status, Status: http.StatusTooManyRequests},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
				image := testfarm.PutImage(t, f, 11210, testfarm.Web, "stable", 2048)
				testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "stable"))
				wantTagStatus(t, f.Nodes[1], signatureTag(image), http.StatusNotFound)

				time.Sleep(time.Minute)
				f.Hub.MustFault(outage)
				for _, n := range f.Nodes {
					wantTagStatus(t, n, signatureTag(image), http.StatusNotFound)
				}
			})
		})
	}
}

// During an outage, the node must not claim that a tag is missing unless it is a signature that was missing before.
func TestSignatureIsNotAssumedMissing(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		n := f.Nodes[1]
		unchecked := testfarm.PutImage(t, f, 11211, testfarm.Web, "unchecked", 2048)
		signedLater := testfarm.PutImage(t, f, 11212, testfarm.Web, "signed", 2048)
		uncached := testfarm.PutImage(t, f, 11213, testfarm.Web, "uncached", 2048)
		denied := testfarm.PutImage(t, f, 11209, testfarm.Web, "denied", 2048)
		wantTagStatus(t, n, "unchecked", http.StatusOK)
		wantTagStatus(t, n, "signed", http.StatusOK)
		attestation := "sha256-" + unchecked.Digest.Encoded() + ".att"
		for _, tag := range []string{"other", attestation, signatureTag(signedLater), signatureTag(uncached)} {
			wantTagStatus(t, n, tag, http.StatusNotFound)
		}

		denial := f.Hub.MustFault(hub.Fault{Ref: signatureTag(denied), Do: hub.Status, Status: http.StatusForbidden})
		wantTagStatus(t, n, "denied", http.StatusOK)
		wantTagStatus(t, n, signatureTag(denied), http.StatusUnauthorized)
		testfarm.NoError(t, f.Hub.ClearFault(denial))

		// A slow response is not an outage.
		sign(t, f, signedLater)
		f.Hub.MustFault(hub.Fault{Ref: signatureTag(signedLater), Count: 1, Do: hub.Delay, Wait: 13 * time.Second})
		time.Sleep(time.Minute)
		wantTagStatus(t, f.Nodes[0], signatureTag(signedLater), http.StatusOK)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		wantTagStatus(t, n, signatureTag(signedLater), http.StatusOK)
		for _, tag := range []string{
			"other", attestation, signatureTag(unchecked), signatureTag(uncached), signatureTag(denied),
		} {
			wantTagStatus(t, n, tag, http.StatusServiceUnavailable)
		}
	})
}

// A signed image that is warmed or pinned can be verified even if it is first pulled during an outage (P15).
func TestWarmAndPinCacheSignatures(t *testing.T) {
	t.Parallel()
	for name, prepare := range map[string]func(*testing.T, *testfarm.Farm){
		"warm": func(t *testing.T, f *testfarm.Farm) { testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour) },
		"pin": func(t *testing.T, f *testfarm.Farm) {
			testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
			time.Sleep(time.Minute) // let the server fetch the layers
		},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: onAMD64})
				a := pushAttested(t, f)
				sign(t, f, a.index)
				sign(t, f, a.platform)

				// Warming must wait for the delayed signature.
				f.Hub.MustFault(hub.Fault{Ref: signatureTag(a.platform), Do: hub.Delay, Wait: 5 * time.Second})
				prepare(t, f)

				f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
				for _, n := range f.Nodes {
					for _, tag := range []string{signatureTag(a.index), signatureTag(a.platform)} {
						testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, tag))
					}
				}
			})
		})
	}
}

func TestWarmRecordsMissingSignatureUntilRepeated(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
		image := testfarm.PutImage(t, f, 11214, testfarm.Web, "stable", 2048)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)

		before := f.Hub.Stats().ManifestHeads
		time.Sleep(10 * time.Minute)
		if got := f.Hub.Stats().ManifestHeads - before; got != 0 {
			t.Errorf("upstream received %d HEAD requests after the warm-up; want 0", got)
		}

		outage := f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		wantTagStatus(t, f.Nodes[1], signatureTag(image), http.StatusNotFound)
		testfarm.NoError(t, f.Hub.ClearFault(outage))
		time.Sleep(time.Minute)

		sign(t, f, image)
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, signatureTag(image)))
	})
}

func TestWarmSucceedsAndRetriesIfSignatureFails(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]hub.Fault{
		"403":         {Kind: hub.Manifest, Do: hub.Status, Status: http.StatusForbidden},
		"503":         {Kind: hub.Manifest, Do: hub.Status, Status: http.StatusServiceUnavailable},
		"tag hangs":   {Kind: hub.Manifest, Do: hub.Hang},
		"layer hangs": {Kind: hub.Blob, Do: hub.Hang},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
				image := testfarm.PutImage(t, f, 11215, testfarm.Web, "stable", 2048)
				signature := sign(t, f, image)
				fault.Ref = signatureTag(image)
				if fault.Kind == hub.Blob {
					fault.Ref = signature.Layers[0].Digest.String()
				}
				id := f.Hub.MustFault(fault)

				start := time.Now()
				testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
				testfarm.WantWithin(t, "warm-up", time.Since(start), 20*time.Second)

				testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, "stable"))
				if alarms := f.Nodes[1].MustStatus().Alarms; len(alarms) > 0 || f.Hub.Stats().Faulted == 0 {
					t.Errorf("alarms = %q after %d failed requests; want no alarms and at least one request",
						alarms, f.Hub.Stats().Faulted)
				}

				testfarm.NoError(t, f.Hub.ClearFault(id))
				f.Eventually("a retry to download the signature", func() bool {
					return testfarm.UpstreamBytes(f, signature.Layers[0].Digest) > 0
				})
			})
		})
	}
}

// The lookup must not send a GET request, which may count against Docker Hub's pull limit (P7).
func TestWarmLooksUpMissingSignatureOnce(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 3})
		image := testfarm.PutImage(t, f, 11208, testfarm.Web, "stable", 2048)
		for i, n := range f.Nodes { // make the hosts look for the signature at different times
			n.Host.SetNetworkLink(simnet.NetworkLink{Delay: time.Duration(i) * 50 * time.Millisecond})
		}

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		if got := f.Hub.Stats().Manifests[testfarm.Web+":"+signatureTag(image)]; got.Heads != 1 || got.Gets != 0 {
			t.Errorf("upstream received %d HEADs and %d GETs for the signature; want 1 and 0", got.Heads, got.Gets)
		}
	})
}

// A signature must not time out while it waits behind the image's layers (P15).
func TestWarmCachesSignatureWhileSlotsAreBusy(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		image := testfarm.PutImage(t, f, 12100, testfarm.Web, "stable", slices.Repeat([]int64{mib + 1}, 16)...)
		sign(t, f, image)
		f.Hub.MustFault(hub.Fault{Ref: signatureTag(image), Do: hub.Delay, Wait: time.Second})
		for _, layer := range image.Layers {
			f.Hub.MustFault(hub.Fault{Method: http.MethodGet, Ref: layer.Digest.String(), Do: hub.Hang})
		}

		testfarm.RunImageCommand(t, f, imageapi.Warm, testfarm.WebStable, imageapi.Request{TTLSeconds: testfarm.Hour})
		time.Sleep(5 * time.Second)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, signatureTag(image)))
	})
}

// Small layers share the upstream's download queue with the signature, which then times out on a slow link. It must be
// retried as soon as the layers are complete (P15).
func TestWarmCachesSignatureOverSlowLink(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1})
		layers := slices.Repeat([]int64{mib}, 40)
		image := testfarm.PutImage(t, f, 12101, testfarm.Web, "stable", layers...)
		sign(t, f, image)
		f.HubHost.SetNetworkLink(simnet.NetworkLink{Up: testfarm.Mbit})

		name := testfarm.WebImageRef(image).String()
		testfarm.RunImageCommand(t, f, imageapi.Warm, name, imageapi.Request{TTLSeconds: testfarm.Hour})
		for testfarm.RunImageCommand(t, f, imageapi.Progress, name, imageapi.Request{}).Ready() == 0 {
			time.Sleep(time.Second)
		}
		time.Sleep(time.Second) // the retry may have had to wait for an attempt that was about to time out

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, signatureTag(image)))
	})
}

// A user with push access must not be able to fill the cache or use up the rate limit by attaching a signature.
func TestWarmSkipsOversizedSignature(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		sizes          []int64 // of the layers; the configuration is another blob
		lies, isIndex  bool
		wantDownloaded bool
	}{
		"64 blobs":   {sizes: slices.Repeat([]int64{2048}, 63), wantDownloaded: true},
		"65 blobs":   {sizes: slices.Repeat([]int64{2048}, 64)},
		"large":      {sizes: []int64{mib / 2, mib / 2}},
		"false size": {sizes: []int64{2 * mib}, lies: true},
		"index":      {sizes: []int64{2048}, isIndex: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: onAMD64})
				a := pushAttested(t, f)
				sign(t, f, a.platform)

				tag := signatureTag(a.index)
				signature := testfarm.PutImage(t, f, 12102, testfarm.Web, tag, c.sizes...)
				layer := signature.Layers[0]
				if c.lies {
					size := fmt.Appendf(nil, `"size": %d`, layer.Size)
					raw := bytes.Replace(signature.Raw, size, []byte(`"size": 9`), 1)
					_, err := f.Hub.PutManifest(testfarm.Web, tag, signature.MediaType, raw)
					testfarm.NoError(t, err)
				}
				if c.isIndex {
					index, err := images.Index(signature)
					testfarm.NoError(t, err)
					testfarm.NoError(t, index.AddTo(f.Hub, testfarm.Web, tag))
				}

				testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
				stats, wasRequested := f.Hub.Stats().Blobs[layer.Digest.String()]
				wantRequested := c.wantDownloaded || c.lies
				if wasRequested != wantRequested || (stats.Bytes > 0) != c.wantDownloaded {
					t.Errorf("requests for the signature's layer = %+v; want requested: %v, downloaded: %v",
						stats, wantRequested, c.wantDownloaded)
				}
				if !c.lies { // clients can still pull a valid signature
					testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, tag))
				}

				f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
				testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, signatureTag(a.platform)))
			})
		})
	}
}

// A signature with a missing layer must not prevent the image's other signatures from being cached (P15).
func TestWarmSkipsIncompleteSignature(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: onAMD64})
		a := pushAttested(t, f)
		sign(t, f, a.platform)
		missing := sign(t, f, a.index).Layers[0]
		f.Hub.MustFault(hub.Fault{Ref: missing.Digest.String(), Do: hub.Status, Status: http.StatusNotFound})
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, signatureTag(a.platform)))
	})
}

// A signature must not keep a large layer in the cache by understating its size and making the size check fail.
func TestSignatureWithUnverifiedSizeIsEvicted(t *testing.T) {
	testsize.Heavy(t)
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Store.MaxBytes = 8 * mib
			c.Store.Floor = 0
		})
		tag := signatureTag(testfarm.PutImage(t, f, 12103, testfarm.Web, "stable", 2048))
		signature := testfarm.PutImage(t, f, 12104, testfarm.Web, tag, 5*mib, 2048)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, tag))
		time.Sleep(testfarm.MirrorTagTTL)

		missing := testfarm.RandomImage(t, 12105, "amd64").Layers[0].Digest.String()
		raw := bytes.Replace(signature.Raw, []byte(signature.Layers[1].Digest.String()), []byte(missing), 1)
		raw = bytes.Replace(raw, fmt.Appendf(nil, `"size": %d`, signature.Layers[0].Size), []byte(`"size": 9`), 1)
		_, err := f.Hub.PutManifest(testfarm.Web, tag, signature.MediaType, raw)
		testfarm.NoError(t, err)

		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		time.Sleep(time.Minute)
		f.Nodes[0].Restart() // the node now derives the protected content from the stored manifests
		f.Settle()
		time.Sleep(time.Minute)

		testfarm.PutImage(t, f, 12106, testfarm.Web, "next", 4*mib)
		testfarm.WarmAll(t, f, testfarm.Web+":next", testfarm.Hour)
	})
}

func TestSignatureOfPinnedImageIsNotEvicted(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, func(_ int, c *node.Config) {
			c.Store.MaxBytes = 5 * mib
			c.Store.Floor = 0
		})
		image := testfarm.PutImage(t, f, 11216, testfarm.Web, "stable", 2048)
		sign(t, f, image)
		testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		time.Sleep(time.Minute) // let the server fetch the layers

		// After a restart, the node must protect the signature without resolving its tag again.
		f.Hub.MustFault(hub.Fault{Ref: signatureTag(image), Do: hub.Status, Status: http.StatusServiceUnavailable})
		f.Nodes[0].Restart()
		for seed := range uint64(6) {
			testfarm.PullAt(t, testfarm.Web, testfarm.PutBlob(t, f, 11217+seed, 3*mib/2, testfarm.Web), f.Nodes...)
		}

		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, signatureTag(image)))
	})
}

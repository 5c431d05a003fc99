package farmtest

import (
	"bytes"
	"errors"
	"net/http"
	"path"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

// engineTimeout is how long containerd's client, which Docker 29 uses, waits for the headers of a response.
const engineTimeout = 30 * time.Second

// An attestedImage is an amd64 and arm64 index with attestations, as pushed by buildx. The platform, attestation and
// signature fields refer to the amd64 image.
type attestedImage struct {
	index, platform, attestation, signature *images.Image
	armAttestation                          *images.Image
}

func newAttested(t *testing.T) (a attestedImage) {
	t.Helper()
	a.platform = testfarm.RandomImage(t, 4400, "amd64")
	arm := testfarm.RandomImage(t, 4401, "arm64")

	var err error
	a.attestation, err = images.Attestation(t.TempDir(), a.platform)
	testfarm.NoError(t, err)
	a.armAttestation, err = images.Attestation(t.TempDir(), arm)
	testfarm.NoError(t, err)
	a.signature, err = images.Signature(t.TempDir(), a.attestation)
	testfarm.NoError(t, err)

	a.index, err = images.Index(a.platform, arm, a.attestation, a.armAttestation)
	testfarm.NoError(t, err)
	return a
}

// pushAttested adds an attested image and its signature to the upstream, and tags the image as "stable".
func pushAttested(t *testing.T, f *testfarm.Farm) attestedImage {
	t.Helper()
	a := newAttested(t)
	testfarm.NoError(t,
		errors.Join(a.index.AddTo(f.Hub, testfarm.Web, "stable"), a.signature.AddTo(f.Hub, testfarm.Web, "")))
	return a
}

func onAMD64(_ int, c *node.Config) { c.Rollout.Platform = "linux/amd64" }

// wantPull pulls the image as Docker 29 does. It fails the test unless all requests succeed and the referrers list has
// the given number of signatures. It returns the referrers response.
func (a attestedImage) wantPull(t *testing.T, n *testfarm.Node, signatures int) testfarm.Reply {
	t.Helper()
	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, a.attestation.Digest.String()))

	r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/referrers/"+a.attestation.Digest.String())
	list, err := oci.ParseManifest(oci.MediaTypeOCIIndex, r.Body)
	if r.Status != http.StatusOK || err != nil || len(list.Manifests) != signatures || r.Took > engineTimeout {
		t.Fatalf("GET referrers at %s = %d %s after %v; want 200 with %d signatures within %v",
			n.Name(), r.Status, r.Body, r.Took, signatures, engineTimeout)
	}

	for _, signature := range list.Manifests {
		testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, signature.Digest.String()))
	}
	return r
}

// forEachOutage runs test twice: with a fault that refuses connections, and with a fault that makes requests hang.
func forEachOutage(t *testing.T, test func(t *testing.T, outage hub.Fault)) {
	t.Helper()
	t.Parallel()
	for _, effect := range []hub.Effect{hub.Refuse, hub.Hang} {
		t.Run(string(effect), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) { test(t, hub.Fault{Do: effect}) })
		})
	}
}

func TestWarmIncludesAttestationAndSignature(t *testing.T) {
	forEachOutage(t, func(t *testing.T, outage hub.Fault) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: onAMD64})
		a := pushAttested(t, f)

		// Warming must wait for the delayed referrers list.
		f.Hub.MustFault(hub.Fault{Kind: hub.Referrers, Do: hub.Delay, Wait: 5 * time.Second})
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)

		f.Hub.MustFault(outage)
		for _, n := range f.Nodes {
			a.wantPull(t, n, 1)
		}

		if got := testfarm.UpstreamBytes(f, a.armAttestation.Layers[0].Digest); got != 0 {
			t.Errorf("upstream sent %d bytes of the arm64 attestation; want 0", got)
		}
	})
}

// If an image is pinned or kept warm, its attestation survives a restart and cache eviction.
func TestAttestationOfPinnedOrKeptImageIsNotEvicted(t *testing.T) {
	t.Parallel()
	for name, command := range map[string]imageapi.Command{"pin": imageapi.SetPin, "keep": imageapi.SetKeep} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.RolloutFarm(t, 1, onAMD64, func(_ int, c *node.Config) {
					c.Store.MaxBytes = 5 * mib
					c.Store.Floor = 0
				})
				a := pushAttested(t, f)

				testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, "stable"))
				testfarm.RunImageCommand(t, f, command, testfarm.WebStable, imageapi.Request{})
				time.Sleep(2 * time.Minute) // let the background layer downloads finish

				f.Nodes[0].Restart()
				for seed := range uint64(6) {
					testfarm.PullAt(t, testfarm.Web, testfarm.PutBlob(t, f, 4410+seed, 3*mib/2, testfarm.Web),
						f.Nodes...)
				}

				f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
				a.wantPull(t, f.Nodes[0], 1)
			})
		})
	}
}

func TestWarmToleratesReferrersErrors(t *testing.T) {
	t.Parallel()
	for _, status := range []int{http.StatusNotFound, http.StatusForbidden, http.StatusInternalServerError} {
		t.Run(http.StatusText(status), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: onAMD64})
				a := pushAttested(t, f)

				f.Hub.MustFault(hub.Fault{Kind: hub.Referrers, Do: hub.Status, Status: status})
				testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)

				f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
				a.wantPull(t, f.Nodes[1], 0)
			})
		})
	}
}

// An image can be warmed and pinned while its attestation is missing upstream. The node downloads the attestation once
// it becomes available.
func TestAttestationDownloadIsRetried(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, onAMD64)
		a := pushAttested(t, f)
		fault := f.Hub.MustFault(hub.Fault{
			Ref:    a.attestation.Digest.String(),
			Do:     hub.Status,
			Status: http.StatusNotFound,
		})

		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		r := testfarm.RunImageCommand(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{})
		if len(r.Failed) > 0 {
			t.Errorf("SetPin failed on %+v; want no failures", r.Failed)
		}

		time.Sleep(time.Minute)
		if s, _ := testfarm.StatusAt(t, f.Nodes[0], ""); s.Degraded {
			t.Errorf("status = %q; want no alarm", s.Summary)
		}

		testfarm.NoError(t, f.Hub.ClearFault(fault))
		time.Sleep(5 * time.Minute)
		f.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		a.wantPull(t, f.Nodes[0], 1)
	})
}

func TestAttestationAloneDoesNotCountAsImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		a := pushAttested(t, f)

		testfarm.GetManifest(t, f.Nodes[0], testfarm.Web+"/manifests/stable")
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, a.attestation.Digest.String()))
		testfarm.AwaitBlobs(f, f.Nodes[0], a.attestation)

		hosts := testfarm.RunImageCommand(t, f, imageapi.Inspect, testfarm.WebStable,
			imageapi.Request{}).Images[0].Hosts
		if len(hosts) > 0 {
			t.Errorf("hosts with the image = %v; want none", hosts)
		}
	})
}

// During an outage, an uncached referrers list is served as empty. The real list replaces it once the upstream is back.
func TestReferrersListIsEmptyOnlyDuringOutage(t *testing.T) {
	testsize.Heavy(t)
	forEachOutage(t, func(t *testing.T, outage hub.Fault) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		a := pushAttested(t, f)
		for _, ref := range []string{"stable", a.attestation.Digest.String()} {
			testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, ref))
		}

		time.Sleep(testfarm.MirrorTagTTL)
		fault := f.Hub.MustFault(outage)
		for _, n := range f.Nodes {
			if r := a.wantPull(t, n, 0); r.Header.Get("Warning") == "" {
				t.Errorf("empty referrers list from %s has no Warning header; want one", n.Name())
			}
		}

		testfarm.NoError(t, f.Hub.ClearFault(fault))
		time.Sleep(2 * time.Minute) // let the last pending request time out
		a.wantPull(t, f.Nodes[0], 1)

		time.Sleep(testfarm.MirrorTagTTL)
		f.Hub.MustFault(outage)
		a.wantPull(t, f.Nodes[2], 1) // only the server has cached the list
	})
}

// With an empty list, these tools would copy the image without its signatures, and report success.
func TestUnknownReferrersFailForCopyTools(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]hub.Fault{
		"outage": {Do: hub.Refuse},
		"denial": {Do: hub.Status, Status: http.StatusForbidden},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1})
				subject := pushAttested(t, f).attestation.Digest.String()
				testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, subject))
				f.Hub.MustFault(fault)

				for client, want := range map[string]int{
					"oras/1.3.0":                            http.StatusServiceUnavailable,
					"regclient/regsync (v0.11.0)":           http.StatusServiceUnavailable,
					"docker/29.8.1 containerd-client/2.2.0": http.StatusOK,
					"cosign/v3.0.0 go-containerregistry":    http.StatusOK,
				} {
					r := f.Nodes[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/referrers/"+subject,
						"User-Agent", client)
					if r.Status != want {
						t.Errorf("GET referrers as %s = %d %s; want %d", client, r.Status, r.Body, want)
					}
				}
			})
		})
	}
}

// During an outage, a client that may not read a manifest must not get even an empty referrers list for it (P6).
func TestReferrersStayPrivateDuringOutage(t *testing.T) {
	forEachOutage(t, func(t *testing.T, outage hub.Fault) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1})
		subject := m.Push("latest", "")
		m.Want(http.StatusOK, "alice", subject, m.Nodes...)

		time.Sleep(10 * time.Minute) // let alice's cached permission expire
		m.Hub.MustFault(outage)

		referrers := "referrers/" + path.Base(subject)
		for _, n := range m.Nodes {
			if r := m.Get(n, "alice", referrers); r.Status != http.StatusOK || r.Took > engineTimeout {
				t.Errorf("GET referrers as alice = %d %s at %s after %v; want 200 within %v",
					r.Status, r.Body, n.Name(), r.Took, engineTimeout)
			}
			for _, user := range []string{"", "bob"} {
				if r := m.Get(n, user, referrers); r.Status < http.StatusBadRequest {
					t.Errorf("GET referrers as %q = %d %s at %s; want an error status",
						user, r.Status, r.Body, n.Name())
				}
			}
		}
	})
}

// An imported image includes its platform's attestation, and an agent can still serve both after all servers fail.
func TestAttestationSurvivesExportAndImport(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		online := testfarm.RolloutFarm(t, 1)
		a := pushAttested(t, online)
		archive, _ := testfarm.ExportFrom(t, online,
			imageapi.Export{Images: []string{testfarm.WebStable}, Platforms: []string{"linux/amd64"}})
		if bytes.Contains(archive, a.armAttestation.Raw) {
			t.Error("archive contains the arm64 attestation; want only amd64")
		}

		site := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 1, Change: onAMD64})
		site.Hub.MustFault(hub.Fault{Do: hub.Refuse})
		testfarm.ImportInto(t, site, archive, imageapi.Import{})
		agent := site.Agents()[0]
		a.wantPull(t, agent, 1)

		site.Kill(site.Servers()...)
		a.wantPull(t, agent, 0)
	})
}

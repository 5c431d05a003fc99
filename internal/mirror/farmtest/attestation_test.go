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

// enginePatience is how long containerd's client, which Docker 29 uses, waits for the headers of a response.
const enginePatience = 30 * time.Second

// An attested is an index as buildx pushes it, for amd64 and arm64. The other fields belong to amd64.
type attested struct {
	index, platform, attestation, signature *images.Image
	foreign                                 *images.Image // the attestation of arm64
}

func newAttested(t *testing.T) (a attested) {
	t.Helper()
	a.platform = testfarm.RandomImage(t, 4400, "amd64")
	arm := testfarm.RandomImage(t, 4401, "arm64")
	var err error
	a.attestation, err = images.Attestation(t.TempDir(), a.platform)
	testfarm.NoError(t, err)
	a.foreign, err = images.Attestation(t.TempDir(), arm)
	testfarm.NoError(t, err)
	a.signature, err = images.Signature(t.TempDir(), a.attestation)
	testfarm.NoError(t, err)
	a.index, err = images.Index(a.platform, arm, a.attestation, a.foreign)
	testfarm.NoError(t, err)
	return a
}

// pushAttested tags an attested image with a signature as stable.
func pushAttested(t *testing.T, f *testfarm.Farm) attested {
	t.Helper()
	a := newAttested(t)
	testfarm.NoError(t,
		errors.Join(a.index.AddTo(f.Hub, testfarm.Web, "stable"), a.signature.AddTo(f.Hub, testfarm.Web, "")))
	return a
}

func onAMD64(_ int, c *node.Config) { c.Rollout.Platform = "linux/amd64" }

// wantPull sends the requests of Docker 29, and fails the test unless all succeed and it gets so many signatures. It
// returns the response with the referrers.
func (a attested) wantPull(t *testing.T, n *testfarm.Node, signatures int) testfarm.Reply {
	t.Helper()
	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, "stable"))
	testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, a.attestation.Digest.String()))
	r := n.Request(t.Context(), http.MethodGet, testfarm.Web+"/referrers/"+a.attestation.Digest.String())
	list, err := oci.ParseManifest(oci.MediaTypeOCIIndex, r.Body)
	if r.Status != http.StatusOK || err != nil || len(list.Manifests) != signatures || r.Took > enginePatience {
		t.Fatalf("referrers at %s = %d %s after %v; want %d in time", n.Name(), r.Status, r.Body, r.Took, signatures)
	}
	for _, signature := range list.Manifests {
		testfarm.NoError(t, testfarm.PullImage(t.Context(), n, testfarm.Web, signature.Digest.String()))
	}
	return r
}

// inEachOutage runs test for an upstream that refuses connections, and for a silent one.
func inEachOutage(t *testing.T, test func(t *testing.T, outage hub.Fault)) {
	t.Helper()
	t.Parallel()
	for _, effect := range []hub.Effect{hub.Refuse, hub.Hang} {
		t.Run(string(effect), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) { test(t, hub.Fault{Do: effect}) })
		})
	}
}

func TestAWarmIncludesTheAttestationAndItsSignature(t *testing.T) {
	inEachOutage(t, func(t *testing.T, outage hub.Fault) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1, Change: onAMD64})
		a := pushAttested(t, f)
		f.Hub.MustFault(hub.Fault{Kind: hub.Referrers, Do: hub.Delay, Wait: 5 * time.Second}) // warm must wait for it
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		f.Hub.MustFault(outage)
		for _, n := range f.Nodes {
			a.wantPull(t, n, 1)
		}
		if got := testfarm.UpstreamBytes(f, a.foreign.Layers[0].Digest); got != 0 {
			t.Errorf("the upstream sent %d bytes of the attestation of another platform; want none", got)
		}
	})
}

func TestPinnedAndKeptImagesKeepTheirAttestations(t *testing.T) {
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
				testfarm.Operate(t, f, command, testfarm.WebStable, imageapi.Request{})
				time.Sleep(2 * time.Minute) // nobody waits for the layers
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

func TestAWarmNeedsNoListOfReferrers(t *testing.T) {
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

func TestAnUnavailableAttestationFailsNoWarmAndIsFetchedLater(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1, onAMD64)
		a := pushAttested(t, f)
		fault := f.Hub.MustFault(hub.Fault{
			Ref:    a.attestation.Digest.String(),
			Do:     hub.Status,
			Status: http.StatusNotFound,
		})
		testfarm.WarmAll(t, f, testfarm.WebStable, testfarm.Hour)
		if r := testfarm.Operate(t, f, imageapi.SetPin, testfarm.WebStable, imageapi.Request{}); len(r.Failed) > 0 {
			t.Errorf("pin has failed on %+v", r.Failed)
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

func TestAHostWithOnlyTheAttestationDoesNotHaveTheImage(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := testfarm.RolloutFarm(t, 1)
		a := pushAttested(t, f)
		f.Nodes[0].Request(t.Context(), http.MethodGet, testfarm.Web+"/manifests/stable", testfarm.AcceptAll...)
		testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[0], testfarm.Web, a.attestation.Digest.String()))
		testfarm.AwaitBlobs(f, f.Nodes[0], a.attestation)
		if hosts := testfarm.Operate(t, f, imageapi.Inspect, testfarm.WebStable,
			imageapi.Request{}).Images[0].Hosts; len(hosts) > 0 {
			t.Errorf("hosts with the image = %v; want none", hosts)
		}
	})
}

func TestAnUnknownListOfReferrersIsEmptyOnlyDuringAnOutage(t *testing.T) {
	testsize.Heavy(t)
	inEachOutage(t, func(t *testing.T, outage hub.Fault) {
		f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 2})
		a := pushAttested(t, f)
		for _, ref := range []string{"stable", a.attestation.Digest.String()} {
			testfarm.NoError(t, testfarm.PullImage(t.Context(), f.Nodes[1], testfarm.Web, ref))
		}
		time.Sleep(testfarm.MirrorTagTTL)
		fault := f.Hub.MustFault(outage)
		for _, n := range f.Nodes {
			if r := a.wantPull(t, n, 0); r.Header.Get("Warning") == "" {
				t.Errorf("the empty list of %s has no warning", n.Name())
			}
		}

		testfarm.NoError(t, f.Hub.ClearFault(fault))
		time.Sleep(2 * time.Minute) // the last request times out
		a.wantPull(t, f.Nodes[0], 1)
		time.Sleep(testfarm.MirrorTagTTL)
		f.Hub.MustFault(outage)
		a.wantPull(t, f.Nodes[2], 1) // only the server knows the list
	})
}

// A client without rights gets no list, not even an empty one (P6).
func TestAnUnknownListOfReferrersIsAsPrivateAsItsSubject(t *testing.T) {
	inEachOutage(t, func(t *testing.T, outage hub.Fault) {
		m := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 1})
		subject := m.Push("latest", "")
		m.Want(http.StatusOK, "alice", subject, m.Nodes...)
		time.Sleep(10 * time.Minute) // her permission expires
		m.Hub.MustFault(outage)
		referrers := "referrers/" + path.Base(subject)
		for _, n := range m.Nodes {
			if r := m.Get(n, "alice", referrers); r.Status != http.StatusOK || r.Took > enginePatience {
				t.Errorf("alice gets %d %s at %s after %v; want 200 in time", r.Status, r.Body, n.Name(), r.Took)
			}
			for _, user := range []string{"", "bob"} {
				if r := m.Get(n, user, referrers); r.Status < http.StatusBadRequest {
					t.Errorf("%q gets %d %s at %s; want an error", user, r.Status, r.Body, n.Name())
				}
			}
		}
	})
}

func TestAnImportHasItsAttestationAndOutlastsTheQuorum(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		online := testfarm.RolloutFarm(t, 1)
		a := pushAttested(t, online)
		archive, _ := testfarm.ExportFrom(t, online,
			imageapi.Export{Images: []string{testfarm.WebStable}, Platforms: []string{"linux/amd64"}})
		if bytes.Contains(archive, a.foreign.Raw) {
			t.Error("the archive has the attestation of another platform")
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

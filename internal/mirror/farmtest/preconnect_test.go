package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/test/testfarm"
)

// startIdleFarm starts a farm whose nodes have used their distant upstream, but are no longer connected to it.
func startIdleFarm(t *testing.T) *testfarm.Farm {
	f := testfarm.Start(t, testfarm.Options{Servers: 1, Agents: 1})
	for i, n := range f.Nodes {
		testfarm.PullAt(t, testfarm.AppRepo, testfarm.PutOwnedBy(t, f, n, uint64(100+i), kB), n)
	}

	f.Hub.CloseConnections()
	time.Sleep(time.Second)
	f.HubHost.SetNetworkLink(simnet.NetworkLink{Delay: distantRoundTrip / 2})
	f.Hub.Reset()
	return f
}

// To save round trips, a node that downloads a blob connects to the token service, the registry and the CDN in
// parallel (P16).
func TestPreconnectShortensPullOnIdleFarm(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		const maxRoundTrips = 10 // five for the tag and its manifest, and five for the layer

		f := startIdleFarm(t)
		agent := f.Agents()[0]
		r := putRelease(t, f, testfarm.OpenRepo, testfarm.BytesOwnedBy(f, agent, 1, kB))

		start := time.Now()
		testfarm.GetManifest(t, agent, r.repo+"/manifests/latest")
		testfarm.PullAt(t, r.repo, r.blobs[1].Digest, agent)

		if got := int(time.Since(start) / distantRoundTrip); got > maxRoundTrips {
			t.Errorf("the pull took %d round trips; want at most %d", got, maxRoundTrips)
		}
	})
}

// Preconnecting must not cause duplicate downloads when upstream responses take three seconds (P1).
func TestPreconnectCausesNoDuplicateDownloads(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		f := startIdleFarm(t)
		agent := f.Agents()[0]
		r := putRelease(t, f, testfarm.OpenRepo, testfarm.BytesOwnedBy(f, agent, 1, kB))
		for _, kind := range []hub.Kind{hub.Manifest, hub.Redirect, hub.Blob} {
			f.Hub.MustFault(hub.Fault{Kind: kind, Do: hub.Delay, Wait: 3 * time.Second})
		}

		testfarm.GetManifest(t, agent, r.repo+"/manifests/"+r.manifest.Digest.String())
		testfarm.PullAt(t, r.repo, r.blobs[1].Digest, agent)
		time.Sleep(5 * time.Second)

		if got := f.Hub.Stats(); got.ManifestGets != 1 || got.BlobBytes != kB {
			t.Errorf("the upstream sent %d manifests and %d blob bytes; want 1 and %d",
				got.ManifestGets, got.BlobBytes, kB)
		}
	})
}

// After a node challenges a client, it connects to the registry while the client requests a token, because it needs
// that connection to check the token (P16). A node without egress does not connect.
func TestPreconnectAfterChallengeIfNodeHasEgress(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		isolated := m.AddAgent(func(c *node.Config) { c.Egress = node.EgressNo })
		m.Settle()
		m.Push("latest", "private")
		m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Nodes...) // the nodes learn the challenge

		for n, want := range map[*testfarm.Node]int64{m.Agent: 1, isolated: 0} {
			m.Hub.CloseConnections()
			time.Sleep(2 * time.Second)
			m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, m.Server) // the server caches the denial
			time.Sleep(100 * time.Millisecond)
			m.Hub.Reset()

			m.Want(http.StatusUnauthorized, "", testfarm.MirrorTag, n)
			time.Sleep(time.Second)
			if got, requests := m.Hub.Stats().Connections, requestCount(m.Hub); got != want || requests != 0 {
				m.T.Errorf("the challenge at %s caused %d connections and %d requests; want %d and 0",
					n.Name(), got, requests, want)
			}
		}
	})
}

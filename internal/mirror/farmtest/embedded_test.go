package farmtest

import (
	"net/http"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// embedding returns a descriptor for d that carries data.
func embedding(mediaType string, d oci.Digest, data []byte) map[string]any {
	return map[string]any{"mediaType": mediaType, "digest": d, "size": len(data), "data": data}
}

// putEmbedding is like putRelease, but the manifest embeds its config, as Docker Hub's debian images do.
func putEmbedding(t *testing.T, f *testfarm.Farm, repo, config string, layers ...[]byte) release {
	t.Helper()
	r := putRelease(t, f, repo, layers...)
	r.blobs[0].Digest = testfarm.PutData(t, f, repo, []byte(config))
	r.manifest = testfarm.ManifestOf(t, oci.MediaTypeOCIManifest,
		map[string]any{"config": embedding("a/b", r.blobs[0].Digest, []byte(config)), "layers": r.blobs[1:]})
	r.makeLatest(t, f)
	return r
}

// containerd does not request a config that the manifest embeds, but other engines need it during an outage (P15).
func TestEmbeddedConfigServedDuringOutage(t *testing.T) {
	t.Parallel()
	layer := testfarm.RandomBytes(1, 2*kB)
	for name, c := range map[string]struct{ noPrefetch, hasLayer bool }{
		"default":            {},
		"no prefetch":        {noPrefetch: true},
		"engine has a layer": {hasLayer: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := startMirrorFarm(t, testfarm.Options{Servers: 1, Agents: 2},
					func(cfg *node.Config) { cfg.Mirror.Prefetch = !c.noPrefetch }).Farm
				engine := layerStore{}
				if c.hasLayer {
					testfarm.NoError(t, engine.pull(t.Context(), f.Nodes[1], putRelease(t, f, "team/derived", layer)))
				}

				r := putEmbedding(t, f, "team/base", `{"os":"linux"}`, layer)
				engine[r.blobs[0].Digest] = true
				testfarm.NoError(t, engine.pull(t.Context(), f.Nodes[1], r))
				time.Sleep(time.Minute)

				f.Hub.MustFault(hub.Fault{Do: hub.Status, Status: http.StatusServiceUnavailable})
				testfarm.PullAt(t, r.repo, r.blobs[0].Digest, f.Nodes[2]) // a node that has not seen the manifest
				pullAll(t, r, f.Nodes...)

				image := "team/base@" + r.manifest.Digest.String()
				archive, _ := testfarm.ExportFrom(t, f, imageapi.Export{Images: []string{image}})
				got := testfarm.Untar(t, archive)["blobs/sha256/"+r.blobs[0].Digest.Hex()]
				if string(got) != `{"os":"linux"}` {
					t.Errorf("exported config = %q; want the embedded data", got)
				}
				testfarm.WarmAll(t, f, image, 60)
			})
		})
	}
}

// containerd does not request a manifest that its index embeds (P15).
func TestEmbeddedManifestServedDuringOutage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		r := putEmbedding(m.T, m.Farm, "team/app", "{}", []byte("layer"))
		index := testfarm.ManifestOf(m.T, oci.MediaTypeOCIIndex,
			map[string]any{"manifests": []any{embedding(r.manifest.MediaType, r.manifest.Digest, r.manifest.Raw)}})
		_, err := m.Hub.PutManifest(r.repo, "1", index.MediaType, index.Raw)
		testfarm.NoError(m.T, err)
		testfarm.GetManifest(m.T, m.Agent, "team/app/manifests/1")

		m.failUpstream(http.StatusServiceUnavailable)
		for _, n := range m.Nodes {
			testfarm.GetManifest(m.T, n, "team/app/manifests/"+r.manifest.Digest.String())
			testfarm.PullAt(m.T, r.repo, r.blobs[0].Digest, n)
		}
	})
}

// An embedded blob is as private as its manifest, and belongs only to that manifest's repository (P6).
func TestEmbeddedConfigStaysPrivate(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		secret := putEmbedding(m.T, m.Farm, testfarm.SecretRepo, "secret", []byte("layer")).blobs[0].Digest
		m.Want(http.StatusOK, "alice", testfarm.MirrorTag, m.Agent)

		// A public manifest claims to embed the config, but its author does not know the bytes.
		public := putRelease(m.T, m.Farm, "team/open", []byte("other"))
		public.manifest = testfarm.ManifestOf(m.T, oci.MediaTypeOCIManifest,
			map[string]any{"config": embedding("a/b", secret, []byte("guess!")), "layers": public.blobs[1:]})
		public.makeLatest(m.T, m.Farm)
		testfarm.GetManifest(m.T, m.Agent, "team/open/manifests/latest")

		wantHidden := func() {
			for _, n := range m.Nodes {
				for _, repo := range []string{testfarm.SecretRepo, "team/open"} {
					if n.Pull(m.T.Context(), repo, secret) == nil {
						m.T.Errorf("anonymous pull of the private config from %s at %s succeeded", repo, n.Name())
					}
				}
			}
		}
		wantHidden()
		m.failUpstream(http.StatusServiceUnavailable)
		wantHidden()
		m.Want(http.StatusOK, "alice", "blobs/"+secret.String(), m.Agent)
	})
}

// Artifacts share the config "{}". A private one must not hide it from the readers of a public one.
func TestEmbeddedEmptyConfigStaysPublic(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		putEmbedding(m.T, m.Farm, testfarm.SecretRepo, "{}", []byte("secret"))
		m.Want(http.StatusOK, "alice", testfarm.MirrorTag, m.Agent)
		r := putEmbedding(m.T, m.Farm, "team/open", "{}", []byte("open"))
		testfarm.GetManifest(m.T, m.Agent, "team/open/manifests/latest")

		m.failUpstream(http.StatusServiceUnavailable)
		testfarm.PullAt(m.T, r.repo, r.blobs[0].Digest, m.Nodes...)
	})
}

// A private manifest does not replace a public link, even on a node that has not seen that link (P15).
func TestEmbeddedConfigKeepsPublicLink(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		config := testfarm.PutData(m.T, m.Farm, testfarm.SecretRepo, []byte("{}"))
		testfarm.PullAt(m.T, testfarm.SecretRepo, config, m.Server)

		m.restrict("alice")
		time.Sleep(10 * time.Minute)
		putEmbedding(m.T, m.Farm, testfarm.SecretRepo, "{}", []byte("secret"))
		m.Want(http.StatusOK, "alice", testfarm.MirrorTag, m.Agent)

		m.failUpstream(http.StatusServiceUnavailable)
		testfarm.PullAt(m.T, testfarm.SecretRepo, config, m.Nodes...)
	})
}

// An index that embeds a manifest does not lift the upstream's ban on that manifest (P16).
func TestEmbeddedManifestStaysForbidden(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		m.Hub.SetPublic(testfarm.SecretRepo)
		r := putEmbedding(m.T, m.Farm, testfarm.SecretRepo, "{}", []byte("layer"))
		child := r.manifest.Digest.String()
		ban := m.Hub.MustFault(hub.Fault{Ref: child, Do: hub.Status, Status: http.StatusUnavailableForLegalReasons})
		m.Want(http.StatusUnavailableForLegalReasons, "", "manifests/"+child, m.Nodes...)

		time.Sleep(time.Minute)
		index := testfarm.ManifestOf(m.T, oci.MediaTypeOCIIndex,
			map[string]any{"manifests": []any{embedding(r.manifest.MediaType, r.manifest.Digest, r.manifest.Raw)}})
		_, err := m.Hub.PutManifest(r.repo, "1", index.MediaType, index.Raw)
		testfarm.NoError(m.T, err)
		m.Want(http.StatusOK, "", "manifests/1", m.Nodes...)

		testfarm.NoError(m.T, m.Hub.ClearFault(ban))
		m.failUpstream(http.StatusServiceUnavailable)
		m.wantAnonymousError("manifests/"+child, m.Nodes...)
	})
}

func TestEmbeddedConfigRemovedWithImage(t *testing.T) {
	inMirrorFarm(t, func(m mirrorFarm) {
		r := putEmbedding(m.T, m.Farm, "team/app", "config", []byte("layer"))
		pullAll(m.T, r, m.Nodes...)
		testfarm.RunImageCommand(m.T, m.Farm, imageapi.Remove, "team/app:latest", imageapi.Request{})
		time.Sleep(time.Minute)
		if got := copiesOf(m.Farm, r.blobs[0].Digest); got != 0 {
			m.T.Errorf("copies of the config after image rm = %d; want 0", got)
		}

		testfarm.GetManifest(m.T, m.Agent, "team/app/manifests/latest")
		m.failUpstream(http.StatusServiceUnavailable)
		testfarm.PullAt(m.T, r.repo, r.blobs[0].Digest, m.Nodes...)
	})
}

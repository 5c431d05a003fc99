package mirror_test

import (
	"cmp"
	"testing"

	"github.com/pullonce/pullonce/blobstore"
	"github.com/pullonce/pullonce/internal/hub"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/tracker"
)

// bundle is a layer with the field mediaType, as signatures have them.
const bundle = `{"mediaType":"application/vnd.dev.sigstore.bundle.v0.3+json"}`

// linkLayer makes the first node link a layer of publicRepo, and the second one offer it as a manifest. It returns the question for
// the layer's size.
func (f *farm) linkLayer(layer string) tracker.Question {
	f.t.Helper()
	ref := oci.Reference{Digest: oci.FromBytes(oci.SHA256, []byte(layer))}
	_, err := f.registry.PutBlob(publicRepo.Path, []byte(layer))
	f.check("PutBlob", err, nil)
	stat := tracker.Question{Kind: tracker.StatBlob, Repository: publicRepo, Reference: ref, Node: "member"}
	_, err = f.mirrors[0].Document(f.t.Context(), stat)
	f.check("the size of the layer", err, nil)
	offered := blobstore.Origin{MediaType: cmp.Or(oci.DetectManifestType([]byte(layer)), "a/b")}
	f.check("Put", f.stores[1].Put(f.t.Context(), ref.Digest, []byte(layer), offered), nil)
	return stat
}

// Mallory asks for a layer as a manifest, supplies its bytes, and uses up the rate limit.
func TestAMemberTurnsNoLayerIntoAManifest(t *testing.T) {
	for _, layer := range []string{bundle, "layer"} {
		inFarm(t, 2, nil, func(f *farm) {
			stat := f.linkLayer(layer)
			ref := stat.Reference
			f.limitOnce(ref)
			q := tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: ref, Node: "mallory"}
			if _, err := f.mirrors[0].Document(f.t.Context(), q); err == nil {
				t.Errorf("mallory gets the layer %s as a manifest; want an error", layer)
			}
			f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
			_, err := f.mirrors[0].Document(f.t.Context(), stat)
			f.check("the size of the layer in a later outage", err, nil)
		})
	}
}

// Mallory may push, and makes a hosted tag name a layer of an upstream.
func TestAHostedTagTurnsNoLayerIntoAManifest(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		stat := f.linkLayer(bundle)
		f.catalog.Hosted = oneTagCatalog{digest: stat.Reference.Digest}
		_, _ = f.mirrors[0].Manifest(f.t.Context(), hostedRepo, latest, nil, false)
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		for range 2 { // the first question may move the link to the blob
			_, err := f.mirrors[0].Document(f.t.Context(), stat)
			f.check("the size of the layer in a later outage", err, nil)
		}
	})
}

// cacheConfig is the configuration of a BuildKit cache. Its field layers makes it look like a manifest.
const cacheConfig = `{"layers":[{"blob":"sha256:0000000000000000000000000000000000000000000000000000000000000000","parent":-1}],"records":[]}`

// Mallory asks for the layer as a manifest, supplies its bytes, and uses up the rate limit.
func TestALayerThatLooksLikeAManifestIsServedInAnOutage(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		stat := f.linkLayer(cacheConfig)
		f.limitOnce(stat.Reference)
		q := tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: stat.Reference, Node: "mallory"}
		_, _ = f.mirrors[0].Document(f.t.Context(), q)
		f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		_, err := f.mirrors[0].Document(f.t.Context(), stat)
		f.check("the size of the layer in a later outage", err, nil)
		_, err = f.mirrors[0].StatBlob(f.t.Context(), publicRepo, stat.Reference.Digest)
		f.check("the same for a client", err, nil)
	})
}

package mirror_test

import (
	"cmp"
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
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

// Mallory fills the links beside a public manifest, and then makes the node store links to her own blobs.
func TestTheLinksOfAMemberEvictNoLinkOfAPinnedImage(t *testing.T) {
	for _, filled := range []bool{false, true} {
		inFarm(t, 1, nil, func(f *farm) {
			ctx, own := f.t.Context(), oci.Repository{Upstream: publicRepo.Upstream, Path: "mallory/app"}
			ref := oci.Reference{Digest: f.put(own, "latest", "")}
			_, err := f.pull(0, "", own, ref)
			for n := 0; err == nil && filled; n++ {
				err = f.stores[0].Link(oci.Repository{Upstream: own.Upstream, Path: fmt.Sprint(own.Path, n)}, ref.Digest)
			}
			f.put(publicRepo, "latest", "")
			f.check("Allow for the pin", f.mirrors[0].Images().Allow(ctx, publicRepo, ref.Digest), nil)
			_, _, err = f.mirrors[0].Images().Manifest(ctx, publicRepo, ref.Digest)
			f.check("the manifest of the pin", err, nil)

			for n := range maxRecords { // package transfer asks this for each call of Range
				time.Sleep(time.Second)
				blob := fmt.Append(nil, "blob ", n)
				_, err := f.registry.PutBlob(own.Path, blob)
				f.check("PutBlob", err, nil)
				_, err = f.askAs("", 0, tracker.Question{Kind: tracker.StatBlob, Repository: own, Reference: oci.Reference{Digest: oci.FromBytes(oci.SHA256, blob)}})
				f.check("the size of a blob", err, nil)
			}
			f.runStore(0)
			node := f.crash(0)
			f.revoked.Store(true) // the former process answers nothing
			f.useUpRateLimit()
			_, err = f.pull(node, "", publicRepo, ref)
			f.check(fmt.Sprint("a pull after a restart, at the limit, with full links: ", filled), err, nil)
		})
	}
}

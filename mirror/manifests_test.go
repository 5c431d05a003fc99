package mirror_test

import (
	"context"
	"testing"
	"time"

	"github.com/pullonce/pullonce/blobstore"
	"github.com/pullonce/pullonce/internal/hub"
	"github.com/pullonce/pullonce/mirror"
	"github.com/pullonce/pullonce/oci"
	"github.com/pullonce/pullonce/tracker"
)

// untyped is a manifest without the field mediaType. Its other fields suggest an OCI manifest.
const untyped = `{"schemaVersion":2,"layers":[]}`

// putUntyped pushes untyped to the registry as a Docker manifest with the tag latest, and returns its digest.
func (f *farm) putUntyped() oci.Digest {
	f.t.Helper()
	_, err := f.registry.PutManifest(publicRepo.Path, "latest", oci.MediaTypeDockerManifest, []byte(untyped))
	f.check("PutManifest", err, nil)
	return oci.FromBytes(oci.SHA256, []byte(untyped))
}

// checkType reports an error unless a node serves a manifest of publicRepo with the media type want.
func (f *farm) checkType(when string, node int, ref oci.Reference, want string) {
	f.t.Helper()
	if got, err := f.pull(node, "", publicRepo, ref); err != nil || got.MediaType != want {
		f.t.Errorf("%s: pull of %s at node %d = %q, %v; want %s", when, ref, node, got.MediaType, err, want)
	}
}

// The nodes know the tag, and only mallory has the bytes of its manifest.
func TestAMediaTypeThatWasGuessedInAnOutageEndsWithIt(t *testing.T) {
	inFarm(t, 3, nil, func(f *farm) {
		d := f.putUntyped()
		f.check("the access check", f.allow(1, "", publicRepo, latest), nil)
		f.check("Put", f.stores[2].Put(f.t.Context(), d, []byte(untyped), blobstore.Origin{}), nil)
		outage := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		for _, node := range []int{1, 0, 1} {
			f.checkType("in the outage", node, oci.Reference{Digest: d}, oci.MediaTypeOCIManifest)
		}
		f.check("ClearFault", f.registry.ClearFault(outage), nil)
		time.Sleep(time.Minute) // the circuit breaker closes
		for _, node := range []int{1, 0} {
			f.checkType("after the outage", node, oci.Reference{Digest: d}, oci.MediaTypeDockerManifest)
		}
	})
}

func TestAPushOfTheSameBytesChangesNoMediaTypeOfAnUpstream(t *testing.T) {
	for _, pulledBefore := range []bool{true, false} {
		inFarm(t, 2, nil, func(f *farm) {
			d := f.putUntyped()
			if pulledBefore {
				f.checkType("before the push", 1, latest, oci.MediaTypeDockerManifest)
			}
			for _, store := range f.stores {
				pushed := blobstore.Origin{MediaType: oci.MediaTypeOCIManifest, Hosted: true}
				f.check("Put", store.Put(f.t.Context(), d, []byte(untyped), pushed), nil)
			}
			f.checkType("after the push", 1, latest, oci.MediaTypeDockerManifest)
			before := f.registry.Stats().ManifestHeads
			for node, store := range f.stores {
				f.checkType("after the push", node, oci.Reference{Digest: d}, oci.MediaTypeDockerManifest)
				if info, err := store.Stat(d); err != nil || info.MediaType != oci.MediaTypeOCIManifest {
					f.t.Errorf("the replica at node %d has the type %q, %v; want that of the push", node, info.MediaType, err)
				}
			}
			if got := f.registry.Stats().ManifestHeads - before; got != 0 {
				f.t.Errorf("pulls of a manifest with a known type sent %d HEAD; want none", got)
			}
		})
	}
}

// An untypedCatalog resolves every tag to the manifest untyped.
type untypedCatalog struct{ mirror.Hosted }

func (untypedCatalog) ResolveTag(context.Context, oci.Repository, string) (oci.Digest, bool, error) {
	return oci.FromBytes(oci.SHA256, []byte(untyped)), false, nil
}

// Mallory pushes the bytes of a hosted manifest to an upstream, with another type. The third node has the replica.
func TestAnUpstreamChangesNoMediaTypeOfAHostedManifest(t *testing.T) {
	inFarm(t, 3, nil, func(f *farm) {
		f.catalog.Hosted = untypedCatalog{}
		d := f.putUntyped()
		pushed := blobstore.Origin{MediaType: oci.MediaTypeOCIManifest, Hosted: true}
		f.check("Put", f.stores[2].Put(f.t.Context(), d, []byte(untyped), pushed), nil)
		q := tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: oci.Reference{Digest: d}, Node: "mallory"}
		_, err := f.mirrors[0].Document(f.t.Context(), q)
		f.check("the question of mallory", err, nil)

		for node, m := range f.mirrors {
			if got, err := m.Manifest(f.t.Context(), hostedRepo, latest, nil, false); err != nil || got.MediaType != pushed.MediaType {
				f.t.Errorf("the hosted tag at node %d has the type %q, %v; want %s", node, got.MediaType, err, pushed.MediaType)
			}
		}
	})
}

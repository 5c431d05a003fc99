package mirror_test

import (
	"context"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/transfer/tracker"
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
func TestAManifestFromAPeerHasItsMediaTypeInAnOutage(t *testing.T) {
	inFarm(t, 3, nil, func(f *farm) {
		d := f.putUntyped()
		f.check("the access check", f.allow(1, "", publicRepo, latest), nil)
		f.check("Put", f.stores[2].Put(f.t.Context(), d, []byte(untyped), blobstore.Origin{}), nil)
		outage := f.registry.MustFault(hub.Fault{Do: hub.Status, Status: 503})
		for _, node := range []int{1, 0, 1} {
			f.checkType("in the outage", node, oci.Reference{Digest: d}, oci.MediaTypeDockerManifest)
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

// A oneTagCatalog resolves every tag to one digest, which was pushed as an OCI manifest.
type oneTagCatalog struct {
	mirror.Hosted
	digest oci.Digest
}

func (c oneTagCatalog) ResolveTag(context.Context, oci.Repository, string) (oci.Digest, bool, error) {
	return c.digest, false, nil
}

func (oneTagCatalog) ResolveManifest(context.Context, oci.Repository, oci.Digest) (string, error) {
	return oci.MediaTypeOCIManifest, nil
}

// Mallory pushes the bytes of a hosted manifest to an upstream, with another type. The third node has the replica.
func TestAnUpstreamChangesNoMediaTypeOfAHostedManifest(t *testing.T) {
	const image = `{"schemaVersion":2,"config":{}`
	for _, raw := range []string{untyped, image + `}`, image + `,"layers":[],"manifests":[]}`} {
		inFarm(t, 3, nil, func(f *farm) {
			d := oci.FromBytes(oci.SHA256, []byte(raw))
			f.catalog.Hosted = oneTagCatalog{digest: d}
			_, err := f.registry.PutManifest(publicRepo.Path, "latest", oci.MediaTypeDockerManifest, []byte(raw))
			f.check("PutManifest", err, nil)
			pushed := blobstore.Origin{MediaType: oci.MediaTypeOCIManifest, Hosted: true}
			f.check("Put", f.stores[2].Put(f.t.Context(), d, []byte(raw), pushed), nil)
			q := tracker.Question{Kind: tracker.GetManifest, Repository: publicRepo, Reference: oci.Reference{Digest: d}}
			_, err = f.mirrors[0].Document(f.t.Context(), q)
			f.check("the question of mallory", err, nil)

			for node, m := range f.mirrors {
				if got, err := m.Manifest(f.t.Context(), hostedRepo, latest, nil, false); err != nil || got.MediaType != pushed.MediaType {
					f.t.Errorf("the hosted tag of %s at node %d has the type %q, %v; want %s", raw, node, got.MediaType, err, pushed.MediaType)
				}
			}
		})
	}
}

// Mallory pushes the bytes of a manifest to another repository with another type, and makes each node fetch them there.
func TestAnotherRepositoryChangesNoMediaTypeOfAManifest(t *testing.T) {
	other := oci.Repository{Upstream: publicRepo.Upstream, Path: "library/mallory"}
	for raw, want := range map[string]string{untyped: oci.MediaTypeDockerManifest, manifest: oci.MediaTypeOCIManifest} {
		ref := oci.Reference{Digest: oci.FromBytes(oci.SHA256, []byte(raw))}
		for _, pulledBefore := range []bool{true, false} {
			inFarm(t, 2, nil, func(f *farm) {
				for repo, mediaType := range map[oci.Repository]string{publicRepo: want, other: oci.MediaTypeOCIIndex} {
					_, err := f.registry.PutManifest(repo.Path, "latest", mediaType, []byte(raw))
					f.check("PutManifest", err, nil)
				}
				for node := range f.mirrors {
					if pulledBefore {
						f.checkType("at first", node, ref, want)
					}
					_, err := f.pull(node, "", other, ref)
					f.check("the pull of mallory", err, nil)
				}
				for _, node := range []int{1, 0, 1} {
					f.checkType("after the attack", node, ref, want)
					f.checkType("after the attack", node, latest, want)
				}
			})
		}
	}
}

// Mallory stores the bytes of a manifest as a blob. They do not show the type that the upstream gives them.
func TestAManifestFromAnAgentHasTheMediaTypeOfTheUpstream(t *testing.T) {
	for _, raw := range []string{`{"schemaVersion":2,"layers":[]}`, `{"schemaVersion":2,"layers":[],"manifests":[]}`} {
		d := oci.FromBytes(oci.SHA256, []byte(raw))
		for _, ref := range []oci.Reference{latest, {Digest: d}} {
			inFarm(t, 2, nil, func(f *farm) {
				_, err := f.registry.PutManifest(publicRepo.Path, "latest", oci.MediaTypeDockerManifest, []byte(raw))
				f.check("PutManifest", err, nil)
				for _, store := range f.stores {
					f.check("Put", store.Put(f.t.Context(), d, []byte(raw), blobstore.Origin{}), nil)
				}
				for _, node := range []int{1, 0, 1} {
					if got, err := f.pull(node, "", publicRepo, ref); err != nil || got.MediaType != oci.MediaTypeDockerManifest {
						f.t.Errorf("pull of %s at node %d = %q, %v; want %s", ref, node, got.MediaType, err, oci.MediaTypeDockerManifest)
					}
				}
			})
		}
	}
}

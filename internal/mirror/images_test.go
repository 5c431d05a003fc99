package mirror_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
)

// The store has a manifest in memory only after a failed write, and also during a write. p2pctl pin needs it on disk.
func TestFetchingAManifestThatIsOnlyInMemoryStoresIt(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		d, temporary := f.put(publicRepo, "latest", ""), filepath.Join(f.dirs[1], "partial")
		f.check("break the disk", os.Remove(temporary), nil)
		_, err := f.pull(1, "", publicRepo, latest)
		f.check("a pull", err, nil)
		_, err = f.stores[1].Stat(d)
		f.check("Stat after the failed write", err, oci.ErrNotFound)

		f.check("mend the disk", os.Mkdir(temporary, 0o755), nil)
		_, _, err = f.mirrors[1].Images().Manifest(f.t.Context(), publicRepo, d)
		f.check("Manifest", err, nil)
		_, err = f.stores[1].Stat(d)
		f.check("Stat after Manifest", err, nil)
	})
}

// A falseTypeCatalog has every manifest, with the media type that a member has given it in its own repository.
type falseTypeCatalog struct{ mirror.Hosted }

func (falseTypeCatalog) ResolveManifest(context.Context, oci.Repository, oci.Digest) (string, error) {
	return "text/plain", nil
}

// The stored media type counts for all repositories. Two pushes of a member make hosted.on_push read one manifest twice at once.
func TestWarmingAManifestStoresNoMediaTypeOfTheCatalog(t *testing.T) {
	inFarm(t, 2, nil, func(f *farm) {
		f.catalog.Hosted = falseTypeCatalog{}
		d, temporary := f.put(publicRepo, "latest", ""), filepath.Join(f.dirs[1], "partial")
		f.check("break the disk", os.Remove(temporary), nil) // the manifest stays in memory only, as during a write
		byDigest := oci.Reference{Digest: d}
		want, err := f.mirrors[1].Manifest(f.t.Context(), publicRepo, byDigest, nil, false)
		f.check("a pull", err, nil)

		f.check("mend the disk", os.Mkdir(temporary, 0o755), nil)
		_, _, err = f.mirrors[1].Images().Manifest(f.t.Context(), hostedRepo, d)
		f.check("Manifest", err, nil)
		got, err := f.mirrors[1].Manifest(f.t.Context(), publicRepo, byDigest, nil, false)
		if err != nil || got.MediaType != want.MediaType {
			f.t.Errorf("a pull from the upstream has the media type %q, %v; want %q", got.MediaType, err, want.MediaType)
		}
	})
}

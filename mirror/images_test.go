package mirror_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/oci"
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

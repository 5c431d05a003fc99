package rollout

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

// Each host keeps the content of each warm image in memory, and a member with a login can push thousands of indexes of
// one manifest.
func TestTheContentOfAnImageKeepsNoTextsOfItsManifest(t *testing.T) {
	const images, size = 64, 200 << 10
	heap := func() int64 {
		runtime.GC()
		var stats runtime.MemStats
		runtime.ReadMemStats(&stats)
		return int64(stats.HeapAlloc)
	}
	raw := fmt.Appendf(nil, `{"layers":[{"digest":%q,"mediaType":%q}]}`,
		oci.FromBytes(oci.SHA256, nil), strings.Repeat("x", size))
	read := func(oci.Digest) (string, []byte, error) { return oci.MediaTypeOCIManifest, raw, nil }
	before, all := heap(), make([]content, images)
	for i := range all {
		var err error
		if all[i], err = readContent(read, oci.FromBytes(oci.SHA256, raw), nil); err != nil {
			t.Fatal(err)
		}
	}
	if kept := heap() - before; kept > images*size/4 {
		t.Errorf("%d images with one layer take %d KiB; want little", images, kept>>10)
	}
	runtime.KeepAlive(all)
}

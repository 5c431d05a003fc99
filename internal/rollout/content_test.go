package rollout

import (
	"fmt"
	"runtime"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

// The summary that readContent builds for a warm image must not retain long strings from its manifest. Hosts keep all
// summaries in memory, so a user could otherwise exhaust that memory by pushing thousands of indexes that refer to one
// large manifest.
func TestWarmImageDoesNotRetainLongManifestStrings(t *testing.T) {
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

	before := heap()
	all := make([]content, images)
	for i := range all {
		var err error
		if all[i], err = readContent(read, oci.FromBytes(oci.SHA256, raw), nil); err != nil {
			t.Fatal(err)
		}
	}

	if kept := heap() - before; kept > images*size/4 {
		t.Errorf("%d single-layer images retain %d KiB; want at most %d KiB", images, kept>>10, images*size/4>>10)
	}
	runtime.KeepAlive(all)
}

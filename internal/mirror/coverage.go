package mirror

import (
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/blobstore/piece"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
)

const (
	// coverageSamples is the number of evenly spaced offsets used to estimate a blob's coverage.
	coverageSamples = 1024
	// At most maxCovered blobs are tracked. A blob is dropped if no new range is requested for coverageTTL.
	maxCovered, coverageTTL = 1024, 10 * time.Minute
)

// coverage tracks the byte ranges that this host's clients have requested from each blob. It detects clients, such as
// ollama, that download an entire layer as concurrent range requests.
type coverage struct {
	mu        sync.Mutex // guards the bitmaps
	requested *lru.Cache[oci.Digest, *piece.Bitmap]
}

func newCoverage() *coverage {
	return &coverage{requested: lru.New[oci.Digest, *piece.Bitmap](maxCovered, coverageTTL)}
}

// add records the requested ranges of the blob d, which is size bytes long.
func (c *coverage) add(d oci.Digest, size int64, parts []Span) {
	c.mu.Lock()
	defer c.mu.Unlock()

	samples, ok := c.requested.Get(d)
	if !ok {
		samples = piece.NewBitmap(coverageSamples)
	}

	before := samples.Count()
	for _, p := range parts {
		for i := p.Off * coverageSamples / size; i < (p.Off+p.N)*coverageSamples/size; i++ {
			samples.Set(int(i))
		}
	}

	if samples.Count() > before {
		c.requested.Set(d, samples)
	}
}

// isCovered reports whether clients have requested at least 7/8 of a blob.
func (c *coverage) isCovered(d oci.Digest) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	samples, ok := c.requested.Get(d)
	return ok && samples.Count() >= coverageSamples/8*7
}

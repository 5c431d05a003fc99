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

// coverage tracks which parts of blobs this host's clients have requested as ranges. It detects clients that download a
// whole layer in concurrent ranges, such as ollama.
type coverage struct {
	mu        sync.Mutex // guards the bitmaps
	requested *lru.Cache[oci.Digest, *piece.Bitmap]
}

func newCoverage() *coverage {
	return &coverage{requested: lru.New[oci.Digest, *piece.Bitmap](maxCovered, coverageTTL)}
}

// add records a request for parts of a blob of size bytes.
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

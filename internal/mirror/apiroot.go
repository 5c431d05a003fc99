package mirror

import (
	"time"

	"github.com/pullonce/pullonce/internal/mirror/record"
	"github.com/pullonce/pullonce/internal/oci"
)

// An apiRootMemory implements upstream.APIRootMemory for one upstream. It stores the result in the form of a repository
// link, so that it survives a restart and reaches the other servers.
type apiRootMemory struct {
	cache *record.Cache
	key   cacheKey
}

func newAPIRootMemory(cache *record.Cache, upstream string) apiRootMemory {
	return apiRootMemory{cache, record.BlobKey(oci.APIRoots(), oci.FromBytes(oci.SHA256, []byte(upstream)))}
}

func (m apiRootMemory) Exists() bool {
	e, _ := m.cache.Get(m.key)
	return e.HasContent()
}

func (m apiRootMemory) Set(exists bool) {
	if exists {
		m.cache.Set(m.key, record.NewFound(record.Content{Digest: m.key.Ref.Digest}, record.Access{}, time.Now()))
	} else {
		m.cache.Remove(m.key)
	}
}

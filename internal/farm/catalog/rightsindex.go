package catalog

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"github.com/google/renameio/v2"

	"github.com/pullonce/pullonce/internal/hosted/access"
)

// rightsFile is the file in Config.Dir with a rightsVersion.
const rightsFile = "rights-seen"

// A rightsVersion identifies a document of rights by its catalog and its log index there. The zero value stands for none.
type rightsVersion struct {
	catalog string
	index   uint64
}

// A rightsRecord remembers the newest document of rights that this node has heard of, also across restarts. A voter with an
// older state must not answer for logins: it may have missed that the farm has access control.
type rightsRecord struct {
	path  string
	sync  bool          // false only in tests
	saved rightsVersion // what the file has

	mu     sync.Mutex
	newest rightsVersion
}

// openRightsRecord reads the record in cfg.Dir. A missing or damaged file gives an empty record.
func openRightsRecord(cfg Config) *rightsRecord {
	r := &rightsRecord{path: filepath.Join(cfg.Dir, rightsFile), sync: !cfg.NoSync}
	raw, _ := os.ReadFile(r.path)
	if _, err := fmt.Sscanf(string(raw), "%q %d\n", &r.saved.catalog, &r.saved.index); err == nil {
		r.newest = r.saved
	}
	return r
}

// raise records that the catalog had a document of rights at index, and returns the highest such index. An index of 0 records
// nothing. The record is of one catalog only: an index of another catalog replaces it.
func (r *rightsRecord) raise(catalog string, index uint64) uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	if catalog == r.newest.catalog {
		index = max(index, r.newest.index)
	}
	if index > 0 {
		r.newest = rightsVersion{catalog, index}
	}
	return index
}

// save writes the record to the disk if it has changed. Only one goroutine calls it. After an error, the next call tries again.
func (r *rightsRecord) save() {
	r.mu.Lock()
	v := r.newest
	r.mu.Unlock()
	if v == r.saved {
		return
	}
	raw := fmt.Appendf(nil, "%q %d\n", v.catalog, v.index)
	var err error
	if r.sync {
		err = renameio.WriteFile(r.path, raw, 0o600)
	} else {
		err = os.WriteFile(r.path, raw, 0o600)
	}
	if err == nil {
		r.saved = v
	}
}

// rightsIndex returns the log index of the newest document of rights that this node has heard of, or 0. It first records what the
// node's own replica has, and what trusted nodes have reported. The farm may have removed the document since.
func (c *Catalog) rightsIndex() uint64 {
	id, r := c.local.state()
	var index uint64
	if r != nil && r.catalog == id.Catalog {
		rights, _ := r.machine.View().SettingAt(access.RightsKey)
		index = rights.Index
	}
	for _, reply := range c.members.recentReplies() {
		if reply.GetCatalog() == id.Catalog {
			index = max(index, reply.GetRightsIndex())
		}
	}
	return c.rights.raise(id.Catalog, index)
}

// LacksRights reports whether settings, which a stale read has returned, may be older than a document of rights that this node has
// heard of. It does not block.
func (c *Catalog) LacksRights(settings []Setting) bool {
	known := c.rightsIndex()
	if r := c.local.current(); r != nil {
		return r.machine.View().Index() < known
	}
	return known > 0 && !slices.ContainsFunc(settings, func(s Setting) bool { return s.Key == access.RightsKey && s.Index >= known })
}

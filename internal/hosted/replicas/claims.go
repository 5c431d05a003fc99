package replicas

import (
	"errors"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
)

const (
	// checkClaimsEvery is the time between two comparisons of new claims with the catalog. The catalog's write, which
	// follows a claim, should be done by then.
	checkClaimsEvery = 10 * time.Second
	// maxClaimBytes is the size of the claims that are accepted from one ordinary member before the catalog was asked.
	maxClaimBytes = 32 << 20
)

// errManyClaims means that an ordinary member has sent more recovery notes than this node could check.
var errManyClaims = errors.New("too many recovery notes that were not checked yet")

// noteClaims remember which recovery notes of ordinary members are new. Such a note is only a claim of its sender. It is
// needed when the catalog is lost right after a push. Otherwise it is soon replaced by what the catalog says.
type noteClaims struct {
	mu    sync.Mutex
	known map[claimKey]claim
	bytes map[string]int // by the ID of the sender
}

type claimKey struct {
	digest oci.Digest
	from   string
}

type claim struct {
	at    time.Time
	bytes int
}

func newNoteClaims() *noteClaims {
	return &noteClaims{known: make(map[claimKey]claim), bytes: make(map[string]int)}
}

// add records a claim about manifest d and replaces an older one of the same member. It fails with errManyClaims, and
// records nothing, when the member has more than maxClaimBytes that were not checked.
func (c *noteClaims) add(d oci.Digest, from string, bytes int) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := claimKey{d, from}
	if c.bytes[from]-c.known[key].bytes+bytes > maxClaimBytes {
		return errManyClaims
	}
	c.bytes[from] += bytes - c.known[key].bytes
	c.known[key] = claim{time.Now(), bytes}
	return nil
}

// requestCheck records an empty claim about manifest d, so that its note is read from the catalog soon. An unchecked claim of
// the same member keeps its size and its time.
func (c *noteClaims) requestCheck(d oci.Digest, from string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := claimKey{d, from}
	if _, ok := c.known[key]; !ok {
		c.known[key] = claim{at: time.Now()}
	}
}

// after reports whether the claim of a member about manifest d arrived after t. Claims of an earlier process are old.
func (c *noteClaims) after(d oci.Digest, from string, t time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.known[claimKey{d, from}].at.After(t)
}

// manifests returns the digests of the manifests for which ordinary members have sent unchecked recovery notes before
// t.
func (c *noteClaims) manifests(t time.Time) (digests []oci.Digest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	seen := make(map[oci.Digest]bool)
	for key, claim := range c.known {
		if claim.at.Before(t) && !seen[key.digest] {
			seen[key.digest] = true
			digests = append(digests, key.digest)
		}
	}
	return digests
}

// forget stops tracking the unchecked recovery notes about the given manifests that arrived before t. They no longer count
// against maxClaimBytes. Nothing changes on disk.
func (c *noteClaims) forget(digests []oci.Digest, t time.Time) {
	checked := make(map[oci.Digest]bool, len(digests))
	for _, d := range digests {
		checked[d] = true
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for key, claim := range c.known {
		if !checked[key.digest] || !claim.at.Before(t) {
			continue
		}
		delete(c.known, key)
		if c.bytes[key.from] -= claim.bytes; c.bytes[key.from] == 0 {
			delete(c.bytes, key.from)
		}
	}
}

package traffic

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
	"github.com/pullonce/pullonce/internal/support/lru"
)

const (
	maxOrigins        = 1024        // maximum number of blobs tracked
	maxOriginPeers    = 32          // maximum number of senders tracked per blob
	originIdleTimeout = time.Minute // pause after which new data is recorded as a new fetch
)

// Origins records where recently fetched blobs came from. The records are kept after a swarm ends, because a container
// engine may request a prefetched layer much later.
type Origins struct {
	mu    sync.Mutex // guards the values in blobs
	blobs *lru.Cache[oci.Digest, *blobOrigin]
}

type blobOrigin struct {
	pulls.Origin
	byPeer map[string]int64 // bytes
}

// Add records that n bytes of a blob were received from peer, or from the upstream if peer is "".
func (o *Origins) Add(d oci.Digest, peer string, n int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	b, ok := o.blobs.Get(d)
	if !ok || time.Since(b.Last) > originIdleTimeout {
		b = &blobOrigin{byPeer: map[string]int64{}}
		o.blobs.Set(d, b)
	}

	b.Last = time.Now()
	if peer == "" {
		b.UpstreamBytes += n
		return
	}

	b.PeerBytes += n
	if b.byPeer[peer] > 0 || len(b.byPeer) < maxOriginPeers {
		b.byPeer[peer] += n
	}
}

// PeerBytes returns how many bytes of a blob have come from peers in the current fetch.
func (o *Origins) PeerBytes(d oci.Digest) int64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	if b, ok := o.blobs.Get(d); ok {
		return b.PeerBytes
	}
	return 0
}

// Of returns the origin of this node's most recent fetch of d, or the zero Origin if no fetch is recorded.
func (o *Origins) Of(d oci.Digest) pulls.Origin {
	o.mu.Lock()
	defer o.mu.Unlock()
	b, ok := o.blobs.Get(d)
	if !ok {
		return pulls.Origin{}
	}

	origin := b.Origin
	origin.Peers = slices.SortedFunc(maps.Keys(b.byPeer), func(x, y string) int {
		return cmp.Compare(b.byPeer[y], b.byPeer[x])
	})
	return origin
}

// BytesBySender returns the bytes received in the last fetch of d, keyed by sender ID, with "" for the upstream. It
// returns nil if no fetch is recorded.
func (o *Origins) BytesBySender(d oci.Digest) map[string]int64 {
	o.mu.Lock()
	defer o.mu.Unlock()
	b, ok := o.blobs.Get(d)
	if !ok {
		return nil
	}
	bytes := maps.Clone(b.byPeer)
	bytes[""] = b.UpstreamBytes
	return bytes
}

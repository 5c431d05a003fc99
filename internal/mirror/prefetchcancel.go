package mirror

import (
	"context"
	"io"
	"sync"

	"github.com/pullonce/pullonce/internal/oci"
)

// openResponses counts the blob responses that this host's clients are waiting for or receiving.
type openResponses struct {
	mu     sync.Mutex
	byRepo map[oci.Repository]responseCount
}

type responseCount struct {
	open       int
	endedEarly bool // a response has failed or lost its client since open was last zero
}

// largeKeyPrefix returns the prefix of the keys in prefetcher.fetches for repo's large layers.
func largeKeyPrefix(repo oci.Repository) string { return "large " + repo.String() + " " }

// beginResponse records that a client has requested a blob from repo. The caller must call end exactly once.
//
// A cancelled pull shows only in responses that end early. If one did, the repository's large prefetches are cancelled
// when its last response ends. Cancelling them sooner would slow down other clients that pull the same image. If the
// engine retries, its next request for a whole layer can restart the prefetches. Their downloads continue in the
// meantime for timing.Linger.
func (p *prefetcher) beginResponse(repo oci.Repository) (end func(early bool)) {
	update := func(change int, early bool) {
		p.responses.mu.Lock()
		defer p.responses.mu.Unlock()

		count := p.responses.byRepo[repo]
		count.open += change
		count.endedEarly = count.endedEarly || early
		if count.open > 0 {
			p.responses.byRepo[repo] = count
			return
		}

		delete(p.responses.byRepo, repo)
		if count.endedEarly {
			p.fetches.cancelPrefix(largeKeyPrefix(repo))
		}
	}

	update(1, false)
	return func(early bool) { update(-1, early) }
}

// A watchedBlob reports to the prefetcher how its response ended.
type watchedBlob struct {
	Blob
	end    func(early bool)
	failed bool
}

// Ready implements Blob.
func (b *watchedBlob) Ready(ctx context.Context, parts []Span) error {
	return b.record(b.Blob.Ready(ctx, parts))
}

// WriteRange implements Blob.
func (b *watchedBlob) WriteRange(ctx context.Context, w io.Writer, off, n int64) error {
	return b.record(b.Blob.WriteRange(ctx, w, off, n))
}

func (b *watchedBlob) record(err error) error {
	b.failed = b.failed || err != nil
	return err
}

// Close implements Blob.
func (b *watchedBlob) Close() error {
	if b.end != nil {
		b.end(b.failed)
		b.end = nil
	}
	return b.Blob.Close()
}

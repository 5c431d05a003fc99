package upload

import (
	"context"
	"fmt"
	"io"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
)

const (
	// unhashedChunks is how many chunks may wait to be hashed while others are written.
	unhashedChunks = 2
	// cachedBytes is how much recently written data is left in the page cache.
	cachedBytes = 2 * flushStep
)

// A Chunk holds contiguous data in its original network buffers. Free, if non-nil, is called when the buffers are no
// longer needed.
type Chunk struct {
	Parts [][]byte
	Free  func()
}

func (c Chunk) free() {
	if c.Free != nil {
		c.Free()
	}
}

// AppendChunks appends the chunks returned by next to the upload until next returns io.EOF. Chunks are not copied, and
// hashing runs concurrently with writing. Unlike Append, AppendChunks does not sync the data, but leaves that to
// Commit.
func (u *Upload) AppendChunks(ctx context.Context, next func(context.Context) (Chunk, error)) error {
	if err := u.usable(); err != nil {
		return u.wrap("append to", err)
	}

	unhashed := make(chan Chunk, unhashedChunks)
	done := make(chan struct{})
	go func() {
		defer close(done)
		for c := range unhashed {
			for _, part := range c.Parts {
				_, _ = u.builder.Write(part)
			}
			c.free()
		}
	}()

	err := u.writeChunks(ctx, next, unhashed)
	close(unhashed)
	<-done
	return u.wrap("append to", err)
}

// writeChunks calls next repeatedly and appends each chunk to the file, until next returns io.EOF. It sends each
// written chunk on the channel, and the receiver must free it.
func (u *Upload) writeChunks(
	ctx context.Context, next func(context.Context) (Chunk, error), written chan<- Chunk,
) error {
	for {
		c, err := next(ctx)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}

		if err := u.write(c.Parts...); err != nil {
			c.free()
			return err
		}
		written <- c
	}
}

// freePageCache flushes the upload's older data to disk and drops it from the page cache. This prevents peer uploads,
// which are not read locally, from displacing useful pages. On a disk error it returns disk.ErrNotStored, and the
// upload cannot continue.
func (u *Upload) freePageCache() error {
	n := u.flushed - cachedBytes - u.uncached
	if n <= 0 {
		return nil
	}

	if err := disk.Uncache(u.file, u.uncached, n); disk.Failed(err) {
		u.broken = fmt.Errorf("%w: %w", disk.ErrNotStored, err)
		return u.broken
	}

	u.uncached += n
	return nil
}

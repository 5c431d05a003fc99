package bulk

import "google.golang.org/grpc/mem"

// frameSize is gRPC's maximum HTTP/2 frame size.
const frameSize = 16 << 10

// A FramePool supplies gRPC with buffers for received frames. Unlike gRPC's default pool, it does not zero them, which
// saves 3% of the cost of a transfer. Stale data cannot leak, because gRPC overwrites each buffer completely. Frames
// smaller than frameSize use the default pool, so that they do not retain large buffers. The zero value is ready to
// use.
type FramePool struct{ full Pool }

// Get implements mem.BufferPool.
func (p *FramePool) Get(n int) *[]byte {
	if n == frameSize {
		return p.full.Get(n)
	}
	return mem.DefaultBufferPool().Get(n)
}

// Put implements mem.BufferPool.
func (p *FramePool) Put(buf *[]byte) {
	if len(*buf) == frameSize && cap(*buf) == frameSize {
		p.full.Put(buf)
		return
	}
	mem.DefaultBufferPool().Put(buf)
}

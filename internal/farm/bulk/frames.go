package bulk

import "google.golang.org/grpc/mem"

// frameSize is the most bytes that gRPC accepts in one HTTP/2 frame.
const frameSize = 16 << 10

// A FramePool gives gRPC the buffers for received frames. gRPC's own pool clears each one, which costs 3% of a
// transfer. Stale bytes cannot leak, because gRPC uses a frame only after it has filled all of it. Other sizes come
// from gRPC's pool, so that a small frame does not hold a large buffer. The zero FramePool is ready for use.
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

package bulk

import "sync"

// A Pool holds the buffers of Messages. It implements mem.BufferPool, so gRPC returns a buffer when its bytes
// are on the network. Unlike gRPC's own pool it does not clear them. The zero Pool is ready for use.
type Pool struct{ pool sync.Pool }

// Get returns a buffer of n bytes.
func (p *Pool) Get(n int) *[]byte {
	if buf, ok := p.pool.Get().(*[]byte); ok && cap(*buf) >= n {
		*buf = (*buf)[:n]
		return buf
	}
	const slack = 1<<10 - 1 // the heads of messages differ by a few bytes
	buf := make([]byte, n, (n+slack)&^slack)
	return &buf
}

// Put takes a buffer back.
func (p *Pool) Put(buf *[]byte) { p.pool.Put(buf) }

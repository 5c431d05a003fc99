package bulk

import "sync"

// A Pool is a mem.BufferPool for Message payloads. gRPC returns each buffer after sending it. Unlike gRPC's default
// pool, it does not zero buffers. The zero value is ready to use.
type Pool struct{ pool sync.Pool }

// Get returns a buffer of n bytes.
func (p *Pool) Get(n int) *[]byte {
	if buf, ok := p.pool.Get().(*[]byte); ok && cap(*buf) >= n {
		*buf = (*buf)[:n]
		return buf
	}
	const slack = 1<<10 - 1 // round up, since header sizes vary slightly
	buf := make([]byte, n, (n+slack)&^slack)
	return &buf
}

// Put returns buf to the pool.
func (p *Pool) Put(buf *[]byte) { p.pool.Put(buf) }

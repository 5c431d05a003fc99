package piece

import "sync"

// Buffers recycles the buffers of pieces. The zero value is ready for use, and safe for concurrent use.
type Buffers struct{ pool sync.Pool }

// Get returns a buffer of n bytes with any content.
func (p *Buffers) Get(n int64) *[]byte {
	if b, ok := p.pool.Get().(*[]byte); ok && int64(cap(*b)) >= n {
		*b = (*b)[:n]
		return b
	}
	b := make([]byte, n, max(n, 1<<20))
	return &b
}

// Put takes back a buffer that Get has returned. The caller must not use it any more.
func (p *Buffers) Put(b *[]byte) { p.pool.Put(b) }

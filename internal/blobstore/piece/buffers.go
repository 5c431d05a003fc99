package piece

import "sync"

// Buffers is a pool of piece buffers. It is safe for concurrent use, and the zero value is ready to use.
type Buffers struct{ pool sync.Pool }

// Get returns a buffer of n bytes with unspecified contents.
func (p *Buffers) Get(n int64) *[]byte {
	if b, ok := p.pool.Get().(*[]byte); ok && int64(cap(*b)) >= n {
		*b = (*b)[:n]
		return b
	}
	b := make([]byte, n, max(n, 1<<20))
	return &b
}

// Put returns b to the pool. The caller must not use b afterwards.
func (p *Buffers) Put(b *[]byte) { p.pool.Put(b) }

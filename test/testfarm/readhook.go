package testfarm

import "io"

// ReadWithHook returns a reader for r that calls hook once, before it reads beyond the first n bytes. An error from
// hook is returned by that read.
func ReadWithHook(r io.Reader, n int64, hook func() error) io.Reader {
	return &hookedReader{r, n, hook}
}

type hookedReader struct {
	r    io.Reader
	left int64
	hook func() error // nil once it was called
}

func (h *hookedReader) Read(p []byte) (int, error) {
	if hook := h.hook; hook != nil && h.left == 0 {
		h.hook = nil
		if err := hook(); err != nil {
			return 0, err
		}
	}
	if h.hook != nil {
		p = p[:min(int64(len(p)), h.left)]
	}

	n, err := h.r.Read(p)
	h.left -= int64(n)
	return n, err
}

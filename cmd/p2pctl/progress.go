package main

import (
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// progress shows a progress line if stderr is a terminal. The optional bytes function returns the number of bytes
// transferred so far. The caller must call stop to erase the line. It is safe to call stop more than once.
func (a *app) progress(action string, bytes func() int64) (stop func()) {
	if !isTerminal(a.stderr) {
		return func() {}
	}

	done := make(chan struct{})
	var printing sync.WaitGroup
	printing.Go(func() { printProgress(a.stderr, action, bytes, done) })

	return sync.OnceFunc(func() {
		close(done)
		printing.Wait()
	})
}

// printProgress redraws a progress line on w once per second. When done is closed, it erases the line and returns.
func printProgress(w io.Writer, action string, bytes func() int64, done <-chan struct{}) {
	start := time.Now()
	tick := time.NewTicker(time.Second)
	defer tick.Stop()

	for {
		select {
		case <-done:
			_, _ = io.WriteString(w, "\r\x1b[K")
			return
		case <-tick.C:
			line := fmt.Sprintf("%s: %v", action, time.Since(start).Round(time.Second))
			if bytes != nil {
				line += ", " + formatSize(bytes())
			}
			_, _ = io.WriteString(w, "\r"+line+"\x1b[K")
		}
	}
}

type countingWriter struct {
	w io.Writer
	n atomic.Int64
}

// Write writes p to w and counts the bytes.
func (c *countingWriter) Write(p []byte) (int, error) {
	n, err := c.w.Write(p)
	c.n.Add(int64(n))
	return n, err
}

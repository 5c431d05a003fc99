package main

import (
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// progress runs printProgress in the background if stderr is a terminal. bytes may be nil. The caller must call stop,
// which erases the progress line and is safe to call more than once.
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

// printProgress updates a line on w every second with the action, the elapsed time and, if bytes is not nil, the bytes
// transferred. When done is closed, it erases the line and returns.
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

// countingWriter counts the bytes that are written to w.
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

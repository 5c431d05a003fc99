// Package chans provides helpers, such as Notify and Wait, for channels that signal events.
package chans

import "context"

// Notify sends on c without blocking. It does nothing if c's buffer is full, because a wake-up is then already pending.
func Notify(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// IsClosed reports whether c is closed, without blocking. c must never be used to send values.
func IsClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// Wait blocks until c is closed. It returns context.Cause(ctx) if ctx is done first.
func Wait(ctx context.Context, c <-chan struct{}) error {
	select {
	case <-c:
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// CloseOnce closes c if it is still open. It must not be called concurrently for one channel.
func CloseOnce(c chan struct{}) {
	if !IsClosed(c) {
		close(c)
	}
}

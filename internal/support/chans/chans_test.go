package chans_test

import (
	"context"
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/support/chans"
)

func TestNotifyDoesNotBlockOnFullChannel(t *testing.T) {
	c := make(chan struct{}, 1)
	chans.Notify(c)
	chans.Notify(c)
	if len(c) != 1 {
		t.Errorf("pending notifications = %d; want 1", len(c))
	}
}

func TestWaitReturnsOnCancelOrClose(t *testing.T) {
	c := make(chan struct{})
	cause := errors.New("stopped")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(cause)

	if err := chans.Wait(ctx, c); !errors.Is(err, cause) || chans.IsClosed(c) {
		t.Errorf("open channel: Wait = %v, IsClosed = %v; want %v, false", err, chans.IsClosed(c), cause)
	}

	close(c)
	if err := chans.Wait(t.Context(), c); err != nil || !chans.IsClosed(c) {
		t.Errorf("closed channel: Wait = %v, IsClosed = %v; want nil, true", err, chans.IsClosed(c))
	}
}

package engineconfig

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"testing/synctest"
	"time"
)

// unprobedNode is an http.RoundTripper that simulates a node that has not received the test pull.
type unprobedNode struct{}

func (unprobedNode) RoundTrip(*http.Request) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusNoContent, Body: http.NoBody}, nil
}

func TestProbeTimeoutStartsWhenPullBegins(t *testing.T) {
	http.DefaultClient.Transport = unprobedNode{}
	defer func() { http.DefaultClient.Transport = nil }()

	synctest.Test(t, func(t *testing.T) {
		const slowStart = time.Minute
		start := time.Now()
		err := probe(t.Context(), mirror, "ghcr.io", func(ctx context.Context, _ string, begin func()) error {
			time.Sleep(slowStart)
			begin()
			<-ctx.Done()
			return ctx.Err()
		})
		took := time.Since(start)

		if !errors.Is(err, ErrInactive) || !errors.Is(err, errProbeTimeout) || took != slowStart+probeTimeout {
			t.Errorf("stalled pull returned %v after %v; want a timeout after %v", err, took, slowStart+probeTimeout)
		}
	})
}

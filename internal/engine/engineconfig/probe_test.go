package engineconfig

import (
	"context"
	"errors"
	"net/http"
	"testing"
	"testing/synctest"
	"time"
)

// A silentNode is the transport to a node that has seen no probe.
type silentNode struct{}

func (silentNode) RoundTrip(*http.Request) (*http.Response, error) {
	return &http.Response{StatusCode: http.StatusNoContent, Body: http.NoBody}, nil
}

func TestTheTimeoutOfAProbeStartsWithThePull(t *testing.T) {
	http.DefaultClient.Transport = silentNode{}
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
			t.Errorf("probe = %v after %v; want a timeout after %v", err, took, slowStart+probeTimeout)
		}
	})
}

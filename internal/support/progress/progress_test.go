package progress_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/support/progress"
)

func TestAWaitEndsWhenNothingMoves(t *testing.T) {
	const s = time.Second
	errStalled := errors.New("stalled")
	for name, c := range map[string]struct {
		download func(*progress.Meter)
		want     time.Duration
	}{
		"nothing happens": {func(*progress.Meter) {}, 10 * s},
		"bytes move slowly": {func(m *progress.Meter) {
			for range 100 {
				time.Sleep(9 * s)
				m.Record()
			}
		}, 910 * s},
		"a request stays open": {func(m *progress.Meter) { m.Open(60 * s) }, 60 * s},
		"a request ends without a byte": {func(m *progress.Meter) {
			defer m.Open(60 * s)()
			time.Sleep(25 * s)
		}, 35 * s},
		"a request brings one byte": {func(m *progress.Meter) {
			m.Open(60 * s)
			time.Sleep(25 * s)
			m.Record()
		}, 85 * s},
		"a request has a shorter timeout": {func(m *progress.Meter) { m.Open(s) }, 10 * s},
		"a rate limit delays the bytes": {func(m *progress.Meter) {
			m.Add(progress.Report{LastProgress: time.Now().Add(90 * s)})
		}, 100 * s},
	} {
		synctest.Test(t, func(t *testing.T) {
			var client, download progress.Meter
			defer client.Follow(&download)()
			defer download.Follow(&client)()
			start := time.Now()
			client.Record()
			ctx, watchdog := client.Watch(t.Context(), 10*s, errStalled)
			defer watchdog.Stop()
			go c.download(&download)
			<-ctx.Done()
			if took := time.Since(start); took != c.want || !errors.Is(context.Cause(ctx), errStalled) {
				t.Errorf("%s: the wait ended after %v with %v; want %v and its cause",
					name, took, context.Cause(ctx), c.want)
			}
		})
	}
}

package progress_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/support/progress"
)

func TestWatchCancelsStalledDownload(t *testing.T) {
	const s = time.Second
	errStalled := errors.New("stalled")
	for name, c := range map[string]struct {
		download func(*progress.Meter)
		want     time.Duration
	}{
		"no progress": {func(*progress.Meter) {}, 10 * s},
		"slow progress": {func(m *progress.Meter) {
			for range 100 {
				time.Sleep(9 * s)
				m.Record()
			}
		}, 910 * s},
		"request stays open": {func(m *progress.Meter) { m.Open(60 * s) }, 60 * s},
		"request completes without data": {func(m *progress.Meter) {
			defer m.Open(60 * s)()
			time.Sleep(25 * s)
		}, 35 * s},
		"request stalls after receiving data": {func(m *progress.Meter) {
			m.Open(60 * s)
			time.Sleep(25 * s)
			m.Record()
		}, 85 * s},
		"request with shorter timeout": {func(m *progress.Meter) { m.Open(s) }, 10 * s},
		"delayed by rate limit": {func(m *progress.Meter) {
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
				t.Errorf("%s: context was cancelled after %v with cause %v; want errStalled after %v",
					name, took, context.Cause(ctx), c.want)
			}
		})
	}
}

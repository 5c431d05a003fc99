package dashboard_test

import (
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

const pinPath = "/v1/images/pin"

// withOpenPages runs test while eight pages that were opened at different times show the farm's images.
func withOpenPages(t *testing.T, test func(t *testing.T, f *farm, refresh func(path string))) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &farm{}
		api, d := serveDashboard(f, time.Hour)

		var clients sync.WaitGroup
		defer clients.Wait()
		defer d.Close()
		for range 8 {
			clients.Go(func() { events(api, subscription(local, token)) })
			time.Sleep(70 * time.Millisecond)
		}

		f.listCalls.Store(0)
		test(t, f, d.Refresh)
	})
}

func TestRefreshCoalescesChanges(t *testing.T) {
	withOpenPages(t, func(t *testing.T, f *farm, refresh func(string)) {
		for range 6000 {
			time.Sleep(10 * time.Millisecond)
			refresh(pinPath)
		}
		if got := f.listCalls.Load(); got > 61 {
			t.Errorf("List was called %d times in a minute; want at most 61", got)
		}
	})
}

func TestRefreshShowsLastChangeWithinSecond(t *testing.T) {
	withOpenPages(t, func(t *testing.T, f *farm, refresh func(string)) {
		refresh(pinPath)
		time.Sleep(time.Millisecond)
		if got := f.listCalls.Load(); got != 1 {
			t.Errorf("List was called %d times immediately after a change; want 1", got)
		}

		refresh(pinPath)
		time.Sleep(time.Second)
		if got := f.listCalls.Load(); got != 2 {
			t.Errorf("List was called %d times within 1s of the second change; want 2", got)
		}
	})
}

func TestRefreshIgnoresUnrelatedChanges(t *testing.T) {
	withOpenPages(t, func(t *testing.T, f *farm, refresh func(string)) {
		for _, path := range []string{"/v1/users", "/v1/trust/tokens", "/v1/nodes/drain"} {
			refresh(path)
			time.Sleep(2 * time.Second)
			if got := f.listCalls.Swap(0); got != 0 {
				t.Errorf("List was called %d times after POST %s; want 0", got, path)
			}
		}
	})
}

package monitor_test

import (
	"context"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/monitor"
)

func newMonitor(file string, s *adminapi.NodeStatus) *monitor.Monitor {
	return monitor.New(file, monitor.Deps{
		Status:    func() adminapi.NodeStatus { return *s },
		ClockSkew: func(context.Context) (time.Duration, error) { return 0, nil },
	}, slog.New(slog.DiscardHandler))
}

func runFor(t *testing.T, m *monitor.Monitor, d time.Duration) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), d)
	defer cancel()
	if err := m.Run(ctx); err != nil {
		t.Fatal(err)
	}
}

// Total savings survive a restart, while the daily figure resets at midnight UTC. A corrupt state file is ignored.
func TestSavingsSurviveRestartAndResetDaily(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "f")
		time.Sleep(12 * time.Hour) // the fake clock starts at midnight UTC
		start := time.Now()
		if err := os.WriteFile(file, []byte("damaged"), 0o600); err != nil {
			t.Fatal(err)
		}

		first := adminapi.NodeStatus{LastEngineRequest: start}
		second := adminapi.NodeStatus{}
		first.Served.Disk.Bytes = 100
		first.Upstream.BytesReceived = 30
		second.Served.Peer.Bytes = 5
		runFor(t, newMonitor(file, &first), time.Hour)

		time.Sleep(time.Until(start.Add(12*time.Hour - time.Second)))
		if got := newMonitor(file, &second).Status().Savings.Today.SavedBytes; got != 75 {
			t.Errorf("today's savings one second before midnight = %d bytes; want 75", got)
		}

		time.Sleep(time.Second)
		s := newMonitor(file, &second).Status()
		v := s.Savings
		if v.Total.SavedBytes != 75 ||
			v.Today.SavedBytes != 5 || !v.Since.Equal(start) || !s.LastEngineRequest.Equal(start) {
			t.Errorf("savings = %+v, last request = %v; want 75 bytes in total, 5 today and both timestamps at %v",
				v, s.LastEngineRequest, start)
		}
	})
}

// The monitor records when a problem began, even if no client requests the status at that time.
func TestMonitorRecordsWarningStartTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s adminapi.NodeStatus
		m := newMonitor(filepath.Join(t.TempDir(), "f"), &s)
		for range 2 {
			s.Alarms = nil
			runFor(t, m, time.Hour)

			s.Alarms = []string{"broken"}
			runFor(t, m, time.Hour)
			if got := time.Since(m.Status().WarningsSince[adminapi.WarnAlarm]); got != 59*time.Minute {
				t.Errorf("warning age = %v; want 59m", got)
			}
		}
	})
}

// The farm's bandwidth savings still include members that have disappeared, unless those members were revoked.
func TestBandwidthSavingsExcludeOnlyRevokedMembers(t *testing.T) {
	m := newMonitor(filepath.Join(t.TempDir(), "f"), &adminapi.NodeStatus{})
	report := func(id string, served int64) adminapi.MemberStatus {
		savings := adminapi.Savings{Total: adminapi.Traffic{ServedBytes: served}}
		return adminapi.MemberStatus{ID: id, Node: &adminapi.NodeStatus{Savings: savings}}
	}

	got := m.FarmSavings(&adminapi.FarmStatus{
		Members: []adminapi.MemberStatus{report("b", 7), report("liar", math.MaxInt64)},
	})
	if got.Total.SavedBytes < 7 {
		t.Errorf("FarmSavings() with a member reporting MaxInt64 = %+v; want at least 7 saved bytes", got)
	}

	got = m.FarmSavings(&adminapi.FarmStatus{
		Trust: &adminapi.FarmTrust{Revoked: []string{"liar"}},
	})
	if got.Total.SavedBytes != 7 {
		t.Errorf("FarmSavings() with one missing and one revoked member = %+v; want 7 saved bytes", got)
	}
}

func TestMonitorChecksSkewedClockMoreOften(t *testing.T) {
	for skew, want := range map[time.Duration]int{time.Second: 2, time.Minute: 90} {
		synctest.Test(t, func(t *testing.T) {
			calls := 0
			runFor(t, monitor.New(filepath.Join(t.TempDir(), "f"), monitor.Deps{
				Status:    func() adminapi.NodeStatus { return adminapi.NodeStatus{} },
				ClockSkew: func(context.Context) (time.Duration, error) { calls++; return skew, nil },
			}, slog.New(slog.DiscardHandler)), 90*time.Minute+time.Second)

			if calls != want {
				t.Errorf("with a skew of %v, ClockSkew was called %d times in 90 minutes; want %d", skew, calls, want)
			}
		})
	}
}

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
	"github.com/pullonce/pullonce/internal/farm/member"
)

func open(file string, s *adminapi.NodeStatus) *monitor.Monitor {
	return monitor.New(file, monitor.Parts{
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

func TestSavingsSurviveARestartAndTodayEndsAtMidnight(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		file, start := filepath.Join(t.TempDir(), "f"), time.Now()
		if err := os.WriteFile(file, []byte("damaged"), 0o600); err != nil {
			t.Fatal(err)
		}
		first, second := adminapi.NodeStatus{LastEngineRequest: start}, adminapi.NodeStatus{}
		first.Served.Disk.Bytes, first.Upstream.BytesReceived, second.Served.Peer.Bytes = 100, 30, 5
		runFor(t, open(file, &first), time.Hour)
		time.Sleep(24 * time.Hour)
		s := open(file, &second).Status()
		if v := s.Savings; v.Total.SavedBytes != 75 ||
			v.Today.SavedBytes != 5 || !v.Since.Equal(start) || !s.LastEngineRequest.Equal(start) {
			t.Errorf("savings %+v, last request %v; want 75, 5 today, and both times %v", v, s.LastEngineRequest, start)
		}
	})
}

func TestAWarningStartsWithItsProblemAlthoughNobodyAsks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var s adminapi.NodeStatus
		m := open(filepath.Join(t.TempDir(), "f"), &s)
		for range 2 {
			s.Alarms = nil
			runFor(t, m, time.Hour)
			s.Alarms = []string{"broken"}
			runFor(t, m, time.Hour)
			if got := time.Since(m.Status().WarningsSince[adminapi.WarnAlarm]); got != 59*time.Minute {
				t.Errorf("the warning is %v old; want 59m", got)
			}
		}
	})
}

func TestTheFarmsSavingsKeepLostMembersButNotRevokedOnes(t *testing.T) {
	m := open(filepath.Join(t.TempDir(), "f"), &adminapi.NodeStatus{})
	report := func(id string, served int64) adminapi.MemberStatus {
		savings := adminapi.Savings{Total: adminapi.Traffic{ServedBytes: served}}
		return adminapi.MemberStatus{Member: member.Member{ID: id}, Node: &adminapi.NodeStatus{Savings: savings}}
	}
	if got := m.FarmSavings(&adminapi.FarmStatus{
		Members: []adminapi.MemberStatus{report("b", 7), report("liar", math.MaxInt64)},
	}); got.Total.SavedBytes < 7 {
		t.Errorf("savings with a liar = %+v; want no overflow", got)
	}
	if got := m.FarmSavings(&adminapi.FarmStatus{
		Trust: &adminapi.FarmTrust{Revoked: []string{"liar"}},
	}); got.Total.SavedBytes != 7 {
		t.Errorf("savings without both = %+v; want 7", got)
	}
}

func TestOnlyAWrongClockIsComparedEveryMinute(t *testing.T) {
	for skew, want := range map[time.Duration]int{time.Second: 2, time.Minute: 90} {
		synctest.Test(t, func(t *testing.T) {
			calls := 0
			runFor(t, monitor.New(filepath.Join(t.TempDir(), "f"), monitor.Parts{
				Status:    func() adminapi.NodeStatus { return adminapi.NodeStatus{} },
				ClockSkew: func(context.Context) (time.Duration, error) { calls++; return skew, nil },
			}, slog.New(slog.DiscardHandler)), 90*time.Minute+time.Second)
			if calls != want {
				t.Errorf("with a skew of %v the leader was asked %d times in 90 minutes; want %d", skew, calls, want)
			}
		})
	}
}

// Package monitor tracks a node's status over time and exports it as Prometheus metrics.
//
// A [Monitor] keeps a history of the farm's bandwidth savings and the time of the last request from a container engine.
// The history is stored in a file and survives restarts. The Monitor also tracks, in memory, when each warning began.
// The warnings themselves are defined in package health.
//
// A [Monitor] is safe for concurrent use. Start with [Monitor.Status] and [Monitor.Run].
package monitor

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log/slog"
	"maps"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/health"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/support/dirguard"
)

// interval is how often the history file is written. A crash loses up to one interval of counts.
const interval = time.Minute

// While the clock skew is below smallSkew, it is measured only once per skewInterval.
const smallSkew, skewInterval = 10 * time.Second, time.Hour

// Deps holds the dependencies of a Monitor.
type Deps struct {
	Status  func() adminapi.NodeStatus // current status, before the Monitor adds history
	Members func() []member.Member
	// ClockSkew returns how far this host's clock is ahead of the catalog's leader. It fails if there is no leader or
	// the leader does not respond.
	ClockSkew func(context.Context) (time.Duration, error)
	// DirGuard prevents writes to the history file after the data directory has been replaced.
	DirGuard dirguard.Guard
}

// A Monitor keeps the history of one node. It is a prometheus.Collector.
type Monitor struct {
	file string
	deps Deps
	log  *slog.Logger
	skew atomic.Int64 // the last result of ClockSkew

	// These fields are used only by Run.
	saved           []byte    // last saved contents of the history file
	measured        time.Time // when skew was measured
	measuredAgainst string    // ID of the leader at that time

	mu      sync.Mutex
	history history
	counted adminapi.Traffic     // traffic since startup that is already included in history
	since   map[string]time.Time // start time of each kind of warning
}

// New returns a Monitor that loads and saves its history in file. If the file is missing or corrupt, the counters
// restart from zero.
func New(file string, deps Deps, log *slog.Logger) *Monitor {
	m := &Monitor{file: file, deps: deps, log: log}

	var err error
	if m.saved, err = os.ReadFile(file); err == nil {
		err = json.Unmarshal(m.saved, &m.history)
	}
	if err != nil {
		m.history = history{Own: adminapi.Savings{Since: time.Now().UTC()}}
		if !errors.Is(err, fs.ErrNotExist) {
			log.Warn("cannot read the bandwidth savings statistics; the counters will restart from zero",
				slog.Any("error", err))
		}
	}

	return m
}

// Run updates and saves the history periodically, and once more when ctx is done. It always returns nil.
func (m *Monitor) Run(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			m.save()
			return nil
		case <-time.After(interval):
		}

		m.save()
		m.measureSkew(ctx)
	}
}

// measureSkew measures the skew between this host's clock and the catalog leader's clock. While the skew is small and
// the leader is unchanged, it contacts the leader only once per skewInterval.
func (m *Monitor) measureSkew(ctx context.Context) {
	var leader string
	if c := m.deps.Status().Catalog; c != nil {
		leader = c.Leader
	}

	elapsed := time.Since(m.measured)
	stepped := time.Since(m.measured.Round(0)) - elapsed // wall clock adjustment since the last measurement
	agrees := (time.Duration(m.skew.Load()) + stepped).Abs() < smallSkew
	if agrees && leader == m.measuredAgainst && elapsed < skewInterval {
		return
	}

	if skew, err := m.deps.ClockSkew(ctx); err == nil {
		m.skew.Store(int64(skew))
		m.measured = time.Now()
		m.measuredAgainst = leader
	}
}

// save updates the history and writes any changes to the history file. Errors are only logged.
func (m *Monitor) save() {
	m.Status()

	m.mu.Lock()
	raw, err := json.Marshal(m.history)
	m.mu.Unlock()

	if err == nil && !bytes.Equal(raw, m.saved) {
		err = m.deps.DirGuard.WriteFile(m.file, raw, 0o644)
	}
	if err != nil {
		m.log.Warn("cannot store bandwidth savings statistics", slog.Any("error", err))
		return
	}

	m.saved = raw
}

// Status returns the node's status, including its savings and the start time of each warning. It also updates the
// history.
func (m *Monitor) Status() adminapi.NodeStatus {
	s := m.deps.Status()

	m.mu.Lock()
	defer m.mu.Unlock()

	h := &m.history
	h.startDay()

	// Compute the traffic since the last call. A concurrent call can make the result negative, which add treats as
	// zero.
	more := adminapi.Traffic{
		ServedBytes:   s.Served.Bytes() - m.counted.ServedBytes,
		UpstreamBytes: s.Upstream.BytesReceived - m.counted.UpstreamBytes,
	}
	m.counted = add(m.counted, more)
	h.Own.Total = add(h.Own.Total, more)
	h.Own.Today = add(h.Own.Today, more)
	h.LastEngineRequest = cmp.Or(s.LastEngineRequest, h.LastEngineRequest)

	s.Savings = h.Own
	s.LastEngineRequest = h.LastEngineRequest

	s.WarningsSince = map[string]time.Time{}
	for _, w := range health.OwnWarnings(s) {
		s.WarningsSince[w.Kind] = cmp.Or(m.since[w.Kind], time.Now().UTC())
	}
	m.since = maps.Clone(s.WarningsSince)
	return s
}

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
)

// A report is the result of the demo. Times are in seconds.
type report struct {
	SchemaVersion int    `json:"schema_version"`
	Image         string `json:"image"`
	Blobs         int    `json:"blobs"` // blob count (configuration and layers)
	StandIn       bool   `json:"stand_in"`
	OK            bool   `json:"ok"`
	Problem       string `json:"problem,omitempty"`

	Hosts   []hostReport `json:"hosts"`
	Seconds float64      `json:"seconds"` // time until the last host finished

	UniqueBytes   int64   `json:"unique_bytes"`
	UpstreamBytes int64   `json:"upstream_bytes"`
	UpstreamRatio float64 `json:"upstream_ratio"` // UpstreamBytes / UniqueBytes
	PulledBytes   int64   `json:"pulled_bytes"`   // total for all hosts
	SavedBytes    int64   `json:"saved_bytes"`    // PulledBytes - UpstreamBytes

	// Exceptions counts, by reason, the events that can cause duplicate upstream downloads.
	Exceptions map[string]int64 `json:"exceptions,omitempty"`
	// CPUBusy is the machine's CPU utilization during the first pull, from 0 to 1. It is 0 if unknown.
	CPUBusy float64 `json:"cpu_busy"`

	// Rate is the upstream bandwidth. BoundSeconds is the theoretical minimum pull time, UniqueBytes / Rate. BoundRatio
	// is Seconds / BoundSeconds. All three are null if the bandwidth is unknown.
	Rate         *float64 `json:"rate_bytes_per_second"`
	BoundSeconds *float64 `json:"bound_seconds"`
	BoundRatio   *float64 `json:"bound_ratio"`

	Again   *againReport   `json:"again"`   // the second pull, or null
	Without *controlReport `json:"without"` // the pull without a farm, or null

	Push *pushReport `json:"push,omitempty"` // with -push only

	hasCounters bool // whether addCounters has run
	printed     bool
}

// A hostReport is the result of one pull.
type hostReport struct {
	Host           string  `json:"host"`
	Bytes          int64   `json:"bytes"` // bytes received by the engine
	Seconds        float64 `json:"seconds"`
	BytesPerSecond float64 `json:"bytes_per_second"`
	// From splits the bytes served to the engine into upstream, peer and disk traffic.
	From sources `json:"from"`
	// UpstreamBytes is the number of bytes that this node downloaded from the upstream, including on behalf of peers.
	UpstreamBytes int64 `json:"upstream_bytes"`
}

type sources struct {
	Upstream int64 `json:"upstream"`
	Peers    int64 `json:"peers"`
	Disk     int64 `json:"disk"`
}

// An againReport holds the results of pulling the image a second time, totalled across all hosts.
type againReport struct {
	Seconds       float64 `json:"seconds"`
	PulledBytes   int64   `json:"pulled_bytes"`
	DiskBytes     int64   `json:"disk_bytes"`
	UpstreamBytes int64   `json:"upstream_bytes"`
}

// A controlReport holds the results of the control run, in which all hosts pull directly from the upstream.
type controlReport struct {
	Seconds       float64 `json:"seconds"`
	UpstreamBytes int64   `json:"upstream_bytes"`
}

func newReport(o options) *report { return &report{SchemaVersion: 1, Image: o.image.String()} }

// addPulls records the duration and per-host results of the demo's first pull.
func (r *report) addPulls(first *pulls) {
	r.Seconds = first.took.Seconds()
	r.Hosts = first.hostReports()
	r.CPUBusy = first.cpuBusy

	for i, e := range first.engines {
		r.PulledBytes += r.Hosts[i].Bytes
		r.Blobs = max(r.Blobs, len(e.blobs))
		r.UniqueBytes = max(r.UniqueBytes, e.total.Load()) // all engines report the same total
	}
}

// hostReports returns a report for each host. Call addCounters to fill in the From and UpstreamBytes fields.
func (p *pulls) hostReports() []hostReport {
	var out []hostReport
	for i, e := range p.engines {
		bytes := e.received.Load()
		out = append(out, hostReport{
			Host:           p.nodes[i].Name,
			Bytes:          bytes,
			Seconds:        e.took.Seconds(),
			BytesPerSecond: float64(bytes) / e.took.Seconds(),
		})
	}
	return out
}

// addMockHub records the image size from the mock registry s, which may be nil. If the upstream rate is known, it also
// computes the theoretical minimum pull time.
func (r *report) addMockHub(o options, s *mockHub) {
	if r.StandIn = s != nil; r.StandIn {
		r.UniqueBytes = s.image.UniqueBytes()
	}

	if o.rate > 0 {
		rate := float64(o.rate)
		bound := float64(r.UniqueBytes) / rate
		ratio := r.Seconds / bound
		r.Rate = &rate
		r.BoundSeconds = &bound
		r.BoundRatio = &ratio
	}
}

// addCounters records where each host's data came from during the first pull, and the total upstream traffic.
func (r *report) addCounters(ctx context.Context, l *upstreamLink, first *pulls) error {
	if err := first.addCounters(ctx, l.farm, r.Hosts); err != nil {
		return err
	}

	r.hasCounters = true
	r.UpstreamBytes = l.bytes(ctx)
	r.UpstreamRatio = float64(r.UpstreamBytes) / float64(r.UniqueBytes)
	r.SavedBytes = r.PulledBytes - r.UpstreamBytes

	var err error
	r.Exceptions, err = l.farm.exceptions(ctx, first.nodes)
	return err
}

// addCounters copies each node's traffic counters into the corresponding element of hosts. The counters are cumulative,
// so the nodes must not have served anything before this pull.
func (p *pulls) addCounters(ctx context.Context, f *farm, hosts []hostReport) error {
	counted, err := f.statuses(ctx, p.nodes, p.engines[0].blobBytes())
	if err != nil {
		return err
	}

	for i, s := range counted {
		hosts[i].From = sources{
			Upstream: s.Served.Upstream.Bytes,
			Peers:    s.Served.Peer.Bytes,
			Disk:     s.Served.Disk.Bytes,
		}
		hosts[i].UpstreamBytes = s.Upstream.BytesReceived
	}
	return nil
}

func (r *report) addSecondPull(ctx context.Context, l *upstreamLink, second *pulls) error {
	a := &againReport{Seconds: second.took.Seconds()}
	for _, e := range second.engines {
		a.PulledBytes += e.received.Load()
	}

	counted, err := l.farm.statuses(ctx, second.nodes, 2*second.engines[0].blobBytes())
	if err != nil {
		return err
	}
	for i, s := range counted {
		a.DiskBytes += s.Served.Disk.Bytes - r.Hosts[i].From.Disk
	}

	a.UpstreamBytes = l.bytes(ctx) - r.UpstreamBytes
	r.Again = a
	return nil
}

// maxCopies is the highest UpstreamRatio that the demo accepts. A ratio that rounds to more than 1.00 is accepted only
// if report.Exceptions explains the duplicate downloads.
const maxCopies = 1.10

// downloadedOnce reports whether the image was downloaded once, allowing for header and token overhead.
func (r *report) downloadedOnce() bool { return ratio(r.UpstreamRatio) == "1.00" }

// check verifies that every host received the whole image and that r.Exceptions explains any duplicate upstream
// downloads. It also verifies that the second pull was served from the cache.
func (r *report) check() error {
	if err := checkSizes(r.Hosts, r.UniqueBytes); err != nil {
		return err
	}

	isExplained := len(r.Exceptions) > 0 && r.UpstreamRatio > 1 && r.UpstreamRatio <= maxCopies
	if !r.downloadedOnce() && !isExplained {
		return fmt.Errorf("the image was downloaded from the upstream %s times, expected 1.00", ratio(r.UpstreamRatio))
	}
	if r.Again.UpstreamBytes > r.UniqueBytes/100 {
		return fmt.Errorf("the second pull downloaded %s from the upstream instead of using the cache",
			size(r.Again.UpstreamBytes))
	}
	return nil
}

func checkSizes(hosts []hostReport, bytes int64) error {
	for _, h := range hosts {
		if h.Bytes != bytes {
			return fmt.Errorf("host %s received %d bytes, expected %d", h.Host, h.Bytes, bytes)
		}
	}
	return nil
}

// fail records err as the outcome of the demo and returns it. A nil err marks the report as successful.
func (r *report) fail(err error) error {
	r.OK = err == nil
	if err != nil {
		r.Problem = err.Error()
	}
	return err
}

// openReport opens the report file without truncating it. It returns nil if path is empty.
func openReport(path string) (*os.File, error) {
	if path == "" {
		return nil, nil
	}
	return os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o644)
}

// write overwrites file with the report as JSON. It does nothing if file is nil.
func (r *report) write(file *os.File) error {
	if file == nil {
		return nil
	}

	raw, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}

	_ = file.Truncate(0) // fails harmlessly on a pipe
	_, err = file.Write(append(raw, '\n'))
	return err
}

func ratio(r float64) string { return fmt.Sprintf("%.2f", r) }

// size formats a byte count in decimal units, such as "419.5 MB".
func size(n int64) string {
	switch {
	case n >= 1e9:
		return fmt.Sprintf("%.2f GB", float64(n)/1e9)
	case n >= 1e6:
		return fmt.Sprintf("%.1f MB", float64(n)/1e6)
	case n >= 1e3:
		return fmt.Sprintf("%.1f kB", float64(n)/1e3)
	}
	return fmt.Sprintf("%d B", n)
}

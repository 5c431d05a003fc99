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
	Blobs         int    `json:"blobs"` // configuration and layers
	StandIn       bool   `json:"stand_in"`
	OK            bool   `json:"ok"`
	Problem       string `json:"problem,omitempty"`

	Hosts   []hostReport `json:"hosts"`
	Seconds float64      `json:"seconds"` // until the last host had its image

	UniqueBytes   int64   `json:"unique_bytes"`
	UpstreamBytes int64   `json:"upstream_bytes"`
	UpstreamRatio float64 `json:"upstream_ratio"` // upstream bytes to unique bytes
	PulledBytes   int64   `json:"pulled_bytes"`   // by all hosts
	SavedBytes    int64   `json:"saved_bytes"`    // pulled, without those from the upstream

	// Exceptions counts the events for which a farm may read bytes twice, by their name. It is empty if there were
	// none.
	Exceptions map[string]int64 `json:"exceptions,omitempty"`
	// CPUBusy is the share of the machine's CPU time that was in use during the first pull; 0 when it is not known.
	CPUBusy float64 `json:"cpu_busy"`

	// The fluid bound of peer-to-peer distribution: no host can have an image of F bytes before F bytes have crossed
	// the upstream's link of U bytes a second, so T = F/U. These fields are null when U is not known.
	Rate         *float64 `json:"rate_bytes_per_second"`
	BoundSeconds *float64 `json:"bound_seconds"`
	BoundRatio   *float64 `json:"bound_ratio"`

	Again   *againReport   `json:"again"`   // the second pull, or null
	Without *controlReport `json:"without"` // the pull without a farm, or null

	Push *pushReport `json:"push,omitempty"` // with -push only

	hasCounters bool // the counters of nodes and link are in the report
	printed     bool
}

// A hostReport is the result of one pull.
type hostReport struct {
	Host           string  `json:"host"`
	Bytes          int64   `json:"bytes"` // that the engine has read and checked
	Seconds        float64 `json:"seconds"`
	BytesPerSecond float64 `json:"bytes_per_second"`
	// From says where the node got the bytes that it served to the engine.
	From sources `json:"from"`
	// UpstreamBytes is what this node downloaded from the upstream, for itself and for others.
	UpstreamBytes int64 `json:"upstream_bytes"`
}

// sources are bytes by origin.
type sources struct {
	Upstream int64 `json:"upstream"`
	Peers    int64 `json:"peers"`
	Disk     int64 `json:"disk"`
}

// An againReport is the result of the second pull, of all hosts together.
type againReport struct {
	Seconds       float64 `json:"seconds"`
	PulledBytes   int64   `json:"pulled_bytes"`
	DiskBytes     int64   `json:"disk_bytes"`
	UpstreamBytes int64   `json:"upstream_bytes"`
}

// A controlReport is the result of all hosts pulling from the upstream directly.
type controlReport struct {
	Seconds       float64 `json:"seconds"`
	UpstreamBytes int64   `json:"upstream_bytes"`
}

func newReport(o options) *report { return &report{SchemaVersion: 1, Image: o.image.String()} }

// addPulls adds the results of the first pull.
func (r *report) addPulls(first *pulls) {
	r.Seconds, r.Hosts = first.took.Seconds(), first.hostReports()
	r.CPUBusy = first.cpuBusy
	for i, e := range first.engines {
		r.PulledBytes += r.Hosts[i].Bytes
		r.Blobs = max(r.Blobs, len(e.blobs))
		r.UniqueBytes = max(r.UniqueBytes, e.total.Load()) // the same for all
	}
}

// hostReports returns the result of each pull, without the nodes' counters.
func (p *pulls) hostReports() []hostReport {
	var out []hostReport
	for i, e := range p.engines {
		bytes := e.received.Load()
		out = append(out, hostReport{
			Host: p.nodes[i].Name, Bytes: bytes, Seconds: e.took.Seconds(),
			BytesPerSecond: float64(bytes) / e.took.Seconds(),
		})
	}
	return out
}

// addStandIn adds the size of the stand-in's image and the bound. It does nothing when s is nil and no rate is known.
func (r *report) addStandIn(o options, s *standIn) {
	if r.StandIn = s != nil; r.StandIn {
		r.UniqueBytes = s.image.UniqueBytes()
	}
	if o.rate > 0 {
		rate := float64(o.rate)
		bound := float64(r.UniqueBytes) / rate
		ratio := r.Seconds / bound
		r.Rate, r.BoundSeconds, r.BoundRatio = &rate, &bound, &ratio
	}
}

// addCounters adds what the nodes and the link have counted during the first pull.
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

// addCounters adds the nodes' counters to the reports. The nodes must not have served anything before this pull.
func (p *pulls) addCounters(ctx context.Context, f *farm, hosts []hostReport) error {
	counted, err := f.statuses(ctx, p.nodes, p.engines[0].blobBytes())
	if err != nil {
		return err
	}
	for i, s := range counted {
		hosts[i].From = sources{
			Upstream: s.Served.Upstream.Bytes, Peers: s.Served.Peer.Bytes, Disk: s.Served.Disk.Bytes,
		}
		hosts[i].UpstreamBytes = s.Upstream.BytesReceived
	}
	return nil
}

// addSecondPull adds the results and counters of the second pull.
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

// maxCopies is how often the image may cross the upstream link if counted exceptions explain that.
const maxCopies = 1.10

// crossedOnce reports whether the link has carried the image, and nothing more than headers and tokens.
func (r *report) crossedOnce() bool { return ratio(r.UpstreamRatio) == "1.00" }

// check returns an error when a host has not the whole image, when it crossed the upstream link more often than counted
// exceptions explain, or when the second pull used the upstream.
func (r *report) check() error {
	if err := checkSizes(r.Hosts, r.UniqueBytes); err != nil {
		return err
	}
	isExplained := len(r.Exceptions) > 0 && r.UpstreamRatio > 1 && r.UpstreamRatio <= maxCopies
	if !r.crossedOnce() && !isExplained {
		return fmt.Errorf("the image was downloaded from the upstream %s times, expected 1.00", ratio(r.UpstreamRatio))
	}
	if r.Again.UpstreamBytes > r.UniqueBytes/100 {
		return fmt.Errorf("the second pull downloaded %s from the upstream instead of using the cache",
			size(r.Again.UpstreamBytes))
	}
	return nil
}

// checkSizes returns an error when a host has not received this number of bytes.
func checkSizes(hosts []hostReport, bytes int64) error {
	for _, h := range hosts {
		if h.Bytes != bytes {
			return fmt.Errorf("host %s received %d bytes, expected %d", h.Host, h.Bytes, bytes)
		}
	}
	return nil
}

// fail sets the report's result and returns err. The result is OK when err is nil.
func (r *report) fail(err error) error {
	r.OK = err == nil
	if err != nil {
		r.Problem = err.Error()
	}
	return err
}

// openReport opens the file for the report. It keeps the file's content until write. For "" it returns nil.
func openReport(path string) (*os.File, error) {
	if path == "" {
		return nil, nil
	}
	return os.OpenFile(path, os.O_WRONLY|os.O_CREATE, 0o644)
}

// write replaces the file's content by the report as JSON. It does nothing when file is nil.
func (r *report) write(file *os.File) error {
	if file == nil {
		return nil
	}
	raw, err := json.MarshalIndent(r, "", "  ")
	if err != nil {
		return err
	}
	_ = file.Truncate(0) // fails for a pipe, which needs none
	_, err = file.Write(append(raw, '\n'))
	return err
}

func ratio(r float64) string { return fmt.Sprintf("%.2f", r) }

// size returns a text such as "419.5 MB", with the powers of ten that network links use.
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

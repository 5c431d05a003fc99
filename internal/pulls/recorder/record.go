package recorder

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
)

// These constants limit the memory used per pull.
const (
	maxLayers        = 256
	maxManifests     = 64
	maxManifestBytes = 128 << 10 // total for all manifests
)

// A record holds the state of one pull. id and first are immutable; Recorder.mu guards all other fields.
type record struct {
	id    string
	first Request

	span             // result and err come from the last manifest request
	digest           oci.Digest
	manifests        []Response
	manifestBytes    int
	large            bool // manifests were too large or never seen; match any digest
	manifestTime     time.Duration
	layers           []*layer
	timer            *time.Timer
	ended            bool
	needsCredentials bool // the pull's requests lacked valid credentials
}

func (p *record) wasRecentlyDenied() bool {
	denied := p.needsCredentials && p.ended && p.result == pulls.Refused
	return denied && !p.first.Engine.isDoctor() && time.Since(p.last) < needsCredentialsTTL
}

// A span tracks the progress and result of a group of requests.
type span struct {
	active int       // requests in progress
	last   time.Time // when the last request completed
	result string    // result of the last request, so a successful retry overrides a failure
	err    error
}

// until returns the time at which the last request completed, or the current time if a request is in progress.
func (s *span) until() time.Time {
	if s.active > 0 {
		return time.Now()
	}
	return s.last
}

// A layer is the state of the requests for one blob.
type layer struct {
	span
	digest    oci.Digest
	start     time.Time
	firstByte time.Duration
	bytes     int64
	origin    pulls.Origin
	mounted   bool
}

// references reports whether any of the pull's manifests contains the digest that q requests. It uses a substring
// search, which is much cheaper than parsing the manifests.
func (p *record) references(q Request) bool {
	d := []byte(q.Name.Digest.String())
	return p.large || slices.ContainsFunc(p.manifests, func(m Response) bool { return bytes.Contains(m.Manifest, d) })
}

// continuedBy reports whether the manifest request q belongs to this pull. This is the case if q requests a child of
// the pull's index, or repeats the initial request before any layer has been requested.
func (p *record) continuedBy(q Request) bool {
	sameDigest := q.Name.Tag == "" && q.Name.Digest == p.digest
	if q.Name == p.first.Name || sameDigest {
		return len(p.layers) == 0 && q.Start.Sub(p.first.Start) < idleTimeout
	}
	return q.Name.Tag == "" && p.references(q)
}

func (p *record) addManifest(q Request, response Response) {
	p.last = time.Now()
	p.result = response.Result
	p.err = response.Err
	p.digest = cmp.Or(p.digest, response.Digest)
	p.manifestTime += p.last.Sub(q.Start)

	if p.large || slices.ContainsFunc(p.manifests, func(m Response) bool { return m.Digest == response.Digest }) {
		return
	}

	p.manifests = append(p.manifests, response)
	p.manifestBytes += len(response.Manifest)
	if response.cachedByEngine || len(p.manifests) > maxManifests || p.manifestBytes > maxManifestBytes {
		p.manifests = nil
		p.large = true
	}
}

// beginLayer records the start of a blob request and returns the blob's state. The pull lists at most maxLayers layers.
func (p *record) beginLayer(q Request) *layer {
	l := &layer{digest: q.Name.Digest, start: q.Start}
	if i := slices.IndexFunc(p.layers, func(l *layer) bool { return l.digest == q.Name.Digest }); i >= 0 {
		l = p.layers[i]
	} else if len(p.layers) < maxLayers {
		p.layers = append(p.layers, l)
	}
	p.active++
	l.active++
	return l
}

// endLayer records the completion of a blob request. If the node downloaded the blob during the pull, the bytes count
// as coming from the peers or upstream that supplied them. This applies even if the node prefetched the blob and then
// served it from disk.
func (p *record) endLayer(l *layer, response Response, origin pulls.Origin) {
	p.active--
	l.active--
	p.last = time.Now()
	l.last = p.last
	l.result = response.Result
	l.err = response.Err

	if !response.NeedsCredentials {
		l.bytes += response.Bytes
		l.firstByte = cmp.Or(l.firstByte, response.FirstByte)
	}
	if !origin.Last.Before(p.first.Start) {
		l.origin = origin
	}
}

// describe returns a snapshot of the pull. Its result is the worst result of its requests.
func (p *record) describe() pulls.Pull {
	pull := pulls.Pull{
		ID:               p.id,
		Image:            p.first.Name.String(),
		Digest:           p.digest,
		Engine:           p.first.Engine.Name,
		Started:          p.first.Start.UTC(),
		Seconds:          p.until().Sub(p.first.Start).Seconds(),
		ManifestSeconds:  p.manifestTime.Seconds(),
		Result:           p.result,
		NeedsCredentials: p.wasRecentlyDenied(),
	}

	order := []string{pulls.OK, pulls.Cancelled, pulls.Refused, pulls.Failed, pulls.Running}
	err := p.err
	for _, l := range p.layers {
		one, from := l.describe(p.first.Start)
		pull.Layers = append(pull.Layers, one)
		if l.mounted {
			pull.Mounted++
		}

		pull.Bytes.Disk += from.Disk
		pull.Bytes.Peer += from.Peer
		pull.Bytes.Upstream += from.Upstream

		if slices.Index(order, one.Result) > slices.Index(order, pull.Result) {
			pull.Result = one.Result
			err = l.err
		}
	}

	if err != nil {
		pull.Error = fmt.Sprintf("%.300s", err)
	}
	return pull
}

// describe returns a snapshot of the layer and its bytes by source. Only completed requests contribute bytes.
func (l *layer) describe(pullStart time.Time) (pulls.Layer, pulls.Bytes) {
	from := pulls.Bytes{Upstream: min(l.bytes, l.origin.UpstreamBytes)}
	from.Peer = min(l.bytes-from.Upstream, l.origin.PeerBytes)
	from.Disk = l.bytes - from.Upstream - from.Peer

	took := l.until().Sub(l.start)
	one := pulls.Layer{
		Digest:           l.digest,
		Result:           l.result,
		Source:           from.Source(),
		Peers:            l.origin.Peers,
		Bytes:            l.bytes,
		Mounted:          l.mounted,
		StartSeconds:     l.start.Sub(pullStart).Seconds(),
		FirstByteSeconds: l.firstByte.Seconds(),
		Seconds:          took.Seconds(),
	}

	switch arriving := l.origin.Last.Sub(l.start) > took/2; {
	case l.active > 0:
		one.Result = pulls.Running
	case arriving && from.Upstream > from.Peer:
		one.WaitedFor = "upstream"
	case arriving:
		one.WaitedFor = "peers"
	case l.firstByte > took/2:
		one.WaitedFor = "lookup"
	case l.result == pulls.Failed:
		one.WaitedFor = "next_piece"
	default:
		one.WaitedFor = "engine"
	}

	return one, from
}

// Package recorder groups container engine requests into pulls, logs and counts each pull, and keeps recent pulls in
// memory.
//
// Package registryapi reports each Request and Response to a Recorder, which is safe for concurrent use. Start reading
// at Recorder.Manifest and Recorder.Blob.
//
// Engines do not signal pull boundaries, so they are inferred: a pull starts with a manifest GET, includes the same
// engine's requests for that manifest's content, and ends after 10 s of inactivity. Engines first try private images
// anonymously. Those requests form a separate, refused pull, which is discarded if an authenticated request follows.
package recorder

import (
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/pulls"
)

// idleTimeout is the period of inactivity after which a pull is considered complete.
const idleTimeout = 10 * time.Second

// needsCredentialsTTL is how long pulls.Pull.NeedsCredentials remains set.
const needsCredentialsTTL = 24 * time.Hour

// An Engine identifies a client.
type Engine struct {
	Address netip.Addr
	Name    string // the first word of the User-Agent
}

// isDoctor reports whether e is p2pctl, whose test pulls do not count toward LastRequest or DeniedPrivatePulls.
func (e Engine) isDoctor() bool { return strings.HasPrefix(e.Name, "p2pctl") }

// A Request is a request for a manifest or blob.
type Request struct {
	Engine Engine
	Name   oci.Image // includes the tag or digest from the URL
	Hosted bool      // the repository has no upstream
	ForPin bool      // this host's container engine requests a pinned tag of an upstream
	Head   bool
	Start  time.Time
}

// A Response describes the outcome of a Request.
type Response struct {
	Result           string // such as pulls.OK
	Err              error
	NeedsCredentials bool          // the request lacked valid credentials for the upstream
	Blocked          bool          // the operator has blocked the content
	Digest           oci.Digest    // manifest digest
	Manifest         []byte        // manifest content; must not be modified afterwards
	Bytes            int64         // blob bytes sent
	FirstByte        time.Duration // time to the blob's first byte

	cachedByEngine bool // the engine had the manifest already
}

// A Recorder records the pulls of one host. It is a prometheus.Collector.
type Recorder struct {
	prometheus.Collector
	ended  *prometheus.CounterVec
	origin func(oci.Digest) pulls.Origin
	log    *slog.Logger

	mu          sync.Mutex
	records     []*record   // oldest first
	heads       [32]Request // ring buffer of recent tag HEAD requests and their resolved digests
	nextHead    int
	lastRequest time.Time
	challenges  map[oci.Image]challenge // unanswered challenges, by pinned tag
}

// New returns an empty Recorder. origin reports where the node fetched a blob from. The caller must call Close.
func New(origin func(oci.Digest) pulls.Origin, log *slog.Logger) *Recorder {
	ended := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "p2pd_pulls_total",
		Help: "Finished pulls on this host, " +
			"by result and by the source that supplied the most " +
			"bytes. The source is `none` if no layer was sent.",
	}, []string{"result", "source"})

	for _, result := range []string{pulls.OK, pulls.Failed, pulls.Refused, pulls.Cancelled} {
		for _, source := range []string{pulls.None, pulls.Disk, pulls.Peer, pulls.Upstream} {
			ended.WithLabelValues(result, source)
		}
	}

	return &Recorder{Collector: ended, ended: ended, origin: origin, log: log, challenges: map[oci.Image]challenge{}}
}

// Manifest records a request for a manifest. Call it before sending the response. A HEAD request normally does not
// start a pull. It starts one only if it failed or needs credentials, because no GET will follow in that case.
func (r *Recorder) Manifest(q Request, response Response) {
	if dropped := r.addManifest(q, response); dropped != nil {
		r.end(dropped, true)
	}
}

// addManifest adds a request to an existing pull or starts a new pull. It returns the pull evicted to make room, or
// nil.
func (r *Recorder) addManifest(q Request, response Response) (dropped *record) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.recordRequest(q)
	r.recordChallenge(q, response)
	if response.NeedsCredentials {
		return r.addDenial(q, response)
	}

	// A blocked tag is rejected only after authorization, but a blocked digest is rejected for anonymous clients too.
	isBlockedTag := response.Blocked && q.Name.Tag != ""
	if response.Result == pulls.OK || errors.Is(response.Err, oci.ErrNotFound) || isBlockedTag {
		r.clearDenials(q)
	}

	if q.Head && response.Result != pulls.Failed {
		if q.Name.Tag != "" {
			q.Name.Digest = response.Digest
			r.heads[r.nextHead] = q
			r.nextHead = (r.nextHead + 1) % len(r.heads)
		}
		return nil
	}

	if response.cachedByEngine && r.find(q, func(p *record, _ Request) bool { return p.large }) != nil {
		return nil // a concurrent call to Blob already started the pull
	}

	p := r.find(q, (*record).continuedBy)
	if p == nil {
		p, dropped = r.begin(r.withTag(q))
		p.manifestTime = q.Start.Sub(p.first.Start)
	}
	p.addManifest(q, response)
	return dropped
}

// addDenial is like addManifest, but for a request that lacked valid credentials. Such requests form one pull per
// engine and repository. The caller holds r.mu.
func (r *Recorder) addDenial(q Request, response Response) (dropped *record) {
	p := r.find(q, func(p *record, _ Request) bool { return p.needsCredentials })
	if p == nil {
		p, dropped = r.begin(q)
		p.needsCredentials = true
	}
	p.addManifest(q, response)
	return dropped
}

// clearDenials is called once q is authorized. It discards any open pulls from q's repository that lacked credentials,
// because engines try anonymously before they authenticate. It also clears NeedsCredentials on the engine's completed
// pulls from that repository. The caller holds r.mu.
func (r *Recorder) clearDenials(q Request) {
	for i, p := range slices.Backward(r.records) {
		if !p.needsCredentials || p.first.Name.Repository != q.Name.Repository {
			continue
		}

		if !p.ended {
			p.timer.Stop()
			p.ended = true
			r.records = slices.Delete(r.records, i, i+1)
		} else if p.first.Engine == q.Engine {
			p.needsCredentials = false
		}
	}
}

func (r *Recorder) recordRequest(q Request) {
	mayBePush := q.Hosted && q.Head // pushes also reach servers that have no engine
	if !q.Engine.isDoctor() && !mayBePush {
		r.lastRequest = q.Start
	}
}

// withTag returns q with the tag and start time of the preceding HEAD request, if there was one. Docker and containerd
// resolve a tag with HEAD and then GET the manifest by digest, so q itself has no tag. The caller holds r.mu.
func (r *Recorder) withTag(q Request) Request {
	first := q
	for i := range r.heads { // oldest first
		head := &r.heads[(r.nextHead+i)%len(r.heads)]
		if head.Engine == q.Engine && head.Name.ByDigest() == q.Name && q.Start.Sub(head.Start) < idleTimeout {
			first.Name = head.Name.ByTag()
			first.Start = head.Start
			*head = Request{}
		}
	}
	return first
}

// begin starts a pull. dropped is the pull evicted to make room, or nil. The caller holds r.mu.
func (r *Recorder) begin(first Request) (p, dropped *record) {
	if len(r.records) == pulls.MaxHistory {
		i := max(0, slices.IndexFunc(r.records, func(p *record) bool { return p.active == 0 }))
		dropped = r.records[i]
		r.records = slices.Delete(r.records, i, i+1)
	}
	p = &record{id: fmt.Sprintf("%08x", rand.Uint32()), first: first}
	p.timer = time.AfterFunc(idleTimeout, func() { r.end(p, false) })
	r.records = append(r.records, p)
	return p, dropped
}

// find returns the latest matching open pull with the same engine and repository as q, or nil. The caller holds r.mu.
func (r *Recorder) find(q Request, matches func(*record, Request) bool) *record {
	for _, p := range slices.Backward(r.records) {
		if !p.ended && p.first.Engine == q.Engine && p.first.Name.Repository == q.Name.Repository && matches(p, q) {
			return p
		}
	}
	return nil
}

// Blob records the start of a blob request. The caller must call done when the request completes. done is nil for HEAD
// requests and requests that do not belong to a pull.
func (r *Recorder) Blob(q Request) (done func(Response)) {
	if head, ok := r.headWithoutPull(q); ok {
		r.Manifest(head, Response{Result: pulls.OK, Digest: head.Name.Digest, cachedByEngine: true})
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	r.recordRequest(q)
	p := r.find(q, (*record).references)
	if p == nil || q.Head {
		return nil
	}
	return r.beginLayer(p, q, q.Name.Digest)
}

// beginLayer adds the request q to p and returns a function to call when the request completes. sent identifies the
// blob actually transferred, which may be an unpacked layer. The caller holds r.mu.
func (r *Recorder) beginLayer(p *record, q Request, sent oci.Digest) (done func(Response)) {
	l := p.beginLayer(q)
	return func(response Response) {
		origin := r.origin(sent)
		r.mu.Lock()
		defer r.mu.Unlock()
		p.endLayer(l, response, origin)
	}
}

// Unpacked records that the snapshotter has started to download an unpacked layer. The caller must call done when the
// download completes.
func (r *Recorder) Unpacked(repo oci.Repository, layer, unpacked oci.Digest) (done func(Response)) {
	q := Request{Name: oci.Image{Repository: repo, Digest: layer}, Start: time.Now()}
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, p := range slices.Backward(r.records) { // the engine's address is unknown, so match any engine
		if !p.ended && p.first.Name.Repository == repo && p.references(q) {
			return r.beginLayer(p, q, unpacked)
		}
	}
	return func(Response) {}
}

// Mounted marks the layer d as mounted by the snapshotter in the latest pull that includes it.
func (r *Recorder) Mounted(repo oci.Repository, d oci.Digest) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, p := range slices.Backward(r.records) {
		i := slices.IndexFunc(p.layers, func(l *layer) bool { return l.digest == d })
		if i >= 0 && p.first.Name.Repository == repo {
			p.layers[i].mounted = true
			return
		}
	}
}

// headWithoutPull returns a synthetic manifest request with which to start a pull for the blob request q. An engine
// that already has a manifest skips the GET that normally starts a pull, so the result is based on the engine's latest
// HEAD request in the same repository. ok is false if there was no recent HEAD request, or if q already belongs to a
// pull.
func (r *Recorder) headWithoutPull(q Request) (manifest Request, ok bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for i := range r.heads {
		head := r.heads[(r.nextHead+i)%len(r.heads)]
		if head.Engine == q.Engine && head.Name.Repository == q.Name.Repository &&
			!head.Name.Digest.IsZero() && q.Start.Sub(head.Start) < idleTimeout {
			manifest = Request{Engine: q.Engine, Name: head.Name.ByDigest(), Start: q.Start}
			ok = true
		}
	}

	return manifest, ok && !q.Head && r.find(q, (*record).references) == nil
}

// end marks p as ended, and logs and counts it. It does nothing if p has already ended. If p was active within
// idleTimeout and force is false, end only restarts the idle timer.
func (r *Recorder) end(p *record, force bool) {
	r.mu.Lock()
	wait := idleTimeout - time.Since(p.until())
	switch {
	case p.ended:
		r.mu.Unlock()
		return
	case wait > 0 && !force:
		p.timer.Reset(wait)
		r.mu.Unlock()
		return
	}

	p.timer.Stop()
	p.ended = true
	p.manifests = nil
	pull := p.describe()
	r.mu.Unlock()

	r.ended.WithLabelValues(pull.Result, pull.Bytes.Source()).Inc()

	layers := make([]string, len(pull.Layers))
	for i, l := range pull.Layers {
		layers[i] = fmt.Sprintf("%.19s %s, %d bytes from %s in %.3f s (%.1f MiB/s), waited for %s",
			l.Digest, l.Result, l.Bytes,
			strings.Join(append([]string{l.Source}, l.Peers...), " "), l.Seconds, l.Rate(), l.WaitedFor)
	}

	r.log.Info("pull finished", slog.String("id", pull.ID), slog.String("image", pull.Image),
		slog.String("engine", pull.Engine),
		slog.String("result", pull.Result), slog.String("error", pull.Error), slog.Float64("seconds", pull.Seconds),
		slog.Int64("disk", pull.Bytes.Disk), slog.Int64("peer", pull.Bytes.Peer),
		slog.Int64("upstream", pull.Bytes.Upstream),
		slog.String("layers", strings.Join(layers, "; ")))
}

// Close ends all open pulls, so that they are logged.
func (r *Recorder) Close() {
	for _, p := range r.all() {
		r.end(p, true)
	}
}

func (r *Recorder) all() []*record {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.records)
}

// LastRequest returns when an engine last requested a manifest or blob, or zero. HEAD requests for hosted repositories
// do not count.
func (r *Recorder) LastRequest() time.Time {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lastRequest
}

// DeniedPrivatePulls returns the number of recorded pulls that have pulls.Pull.NeedsCredentials set.
func (r *Recorder) DeniedPrivatePulls() (count int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, p := range r.records {
		if p.wasRecentlyDenied() {
			count++
		}
	}
	return count
}

// List returns the pulls that match q, newest first. It calls public to determine whether a repository is public.
// Unless q.Private is set, pulls from non-public repositories have their names, digests and error messages removed, and
// cannot match q.Image.
func (r *Recorder) List(q pulls.Query, public func(oci.Repository) bool) []pulls.Pull {
	var list []pulls.Pull
	for _, p := range slices.Backward(r.all()) {
		if q.ID != "" && q.ID != p.id {
			continue
		}

		r.mu.Lock()
		pull := p.describe()
		r.mu.Unlock()

		if q.ID == "" {
			pull.Layers = nil
		}
		if !q.Private && !public(p.first.Name.Repository) {
			pull.HideImage()
		}
		if strings.Contains(pull.Image, q.Image) {
			list = append(list, pull)
		}
	}

	return list
}

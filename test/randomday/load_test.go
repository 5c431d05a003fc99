package randomday

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/farm/timing"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/testfarm"
)

const (
	upstreamRepo = "library/app"       // receives a new image in each episode
	pinnedRepo   = "library/pinned"    // clients repeatedly pin movingTag to different versions
	hostedRepo   = "farm.internal/app" // clients update movingTag after each push
	movingTag    = "stable"

	// requestTimeout cancels requests that hang. It is much longer than any injected fault lasts.
	requestTimeout = 3 * time.Minute
)

// A workload holds the images that the simulated clients use and the results that they have observed.
type workload struct {
	upstream  []upstreamImage // images in upstreamRepo, tagged using tagOf
	corrupted []upstreamImage // images for which the upstream has sent corrupt data
	versions  []*images.Image // images in pinnedRepo
	hosted    history
	pinned    history

	pushesMu sync.Mutex
	pushes   []*images.Image // successfully pushed images, tagged using tagOf
}

// An upstreamImage is an image in upstreamRepo, together with the registry that serves it.
type upstreamImage struct {
	*images.Image
	registry  *testfarm.Upstream
	wasPulled *atomic.Bool // whether a pull succeeded while all servers were healthy
}

// An episode is one round of load and faults.
type episode struct {
	image          upstreamImage // image published for this episode
	faults         []fault
	replaced       *testfarm.Node         // the host that is permanently lost, if any
	serversHealthy bool                   // whether all servers stay healthy during the episode
	failing        *testfarm.Upstream     // the registry that has an outage, if any
	survivesOutage map[upstreamImage]bool // images that must stay available during a registry outage
	clients        sync.WaitGroup
	firstPushDone  chan struct{}

	sentBefore map[string]int64 // result of sentBytes at the start of the episode
}

func tagOf(i *images.Image) string { return i.Digest.Encoded()[:12] }

// newImage returns an image with one to three layers, each of up to about maxBytes. Roughly a third of the layers are
// too small to be shared piece by piece.
func (d *day) newImage(maxBytes int64) *images.Image {
	sizes := make([]int64, 1+d.random.IntN(3))
	for i := range sizes {
		sizes[i] = 2048 + d.random.Int64N(pick(d, []int64{min(maxBytes, 200<<10), maxBytes, maxBytes}))
	}

	image, err := images.Random(d.t.TempDir(), d.random.Uint64(), sizes...)
	d.check(err)
	return image
}

// prepareWorkload pins a tag in pinnedRepo and pushes the first image to hostedRepo. The pinned digest differs from the
// upstream's digest, so that the test detects hosts that ignore the pin.
func (d *day) prepareWorkload() {
	for range 4 {
		d.versions = append(d.versions, d.newImage(1024))
		d.check(d.versions[len(d.versions)-1].AddTo(d.Hub, pinnedRepo, ""))
	}
	d.check(d.newImage(1024).AddTo(d.Hub, pinnedRepo, movingTag))

	d.check(d.pin(d.Nodes[0], d.versions[0]))
	d.check(d.push(d.Nodes[0], d.versions[0]))
	d.moveHostedTag(d.Nodes[0], d.versions[0])
}

func (d *day) newEpisode() *episode {
	image := upstreamImage{d.newImage(3 * mib), pick(d, d.registries), new(atomic.Bool)}
	e := &episode{image: image, firstPushDone: make(chan struct{})}
	d.check(image.AddTo(image.registry, upstreamRepo, tagOf(image.Image)))
	d.upstream = append(d.upstream, e.image)
	d.note("episode %d begins", len(d.upstream))
	return e
}

// startLoad starts clients that pull, push and pin images. Most hosts pull e.image within two seconds, and the
// remaining requests are spread over span.
func (d *day) startLoad(e *episode, span time.Duration) {
	after := func(delay time.Duration, client func()) {
		e.clients.Go(func() {
			time.Sleep(delay)
			client()
		})
	}

	// Half of the requests start around the time that the faults are injected. The others start at any time until
	// shortly after the faults are cleared.
	randomDelay := func() time.Duration {
		return d.randomDuration(pick(d, []time.Duration{3 * time.Second, span + 5*time.Second}))
	}

	nodes := slices.Clone(d.Nodes) // replacing a host modifies d.Nodes while the clients are running
	// readEverywhere reads a tag on all nodes. It runs right after each write, when stale results are most likely.
	readEverywhere := func(read func(*episode, *testfarm.Node)) {
		for _, n := range nodes {
			after(0, func() { read(e, n) })
		}
	}

	for _, n := range d.Nodes {
		if d.random.IntN(3) > 0 {
			after(d.randomDuration(2*time.Second), func() { d.pullUpstream(e, n, e.image) })
		}
		if old := pick(d, d.upstream); d.random.IntN(4) == 0 {
			after(randomDelay(), func() { d.pullUpstream(e, n, old) })
		}
		after(randomDelay(), func() { d.readHostedTag(e, n) })
		after(randomDelay(), func() { d.readPinnedTag(e, n) })
	}

	for i := range 3 {
		from := pick(d, d.Nodes)
		to := pick(d, d.Nodes)
		image := d.newImage(400 << 10)
		delay := randomDelay()
		if i == 0 {
			delay = d.randomDuration(2 * time.Second)
		}

		after(delay, func() {
			pushed := d.push(from, image) == nil
			if i == 0 {
				close(e.firstPushDone)
			}
			if pushed {
				d.moveHostedTag(from, image)
				readEverywhere(d.readHostedTag)
				d.pullHosted(e, to, image)
			}
		})
	}

	for range 2 {
		server := pick(d, d.Servers())
		version := pick(d, d.versions)
		after(randomDelay(), func() {
			_ = d.pin(server, version) // may fail during a fault; checkHistories verifies the outcome
			readEverywhere(d.readPinnedTag)
		})
	}
}

// pullOnRecoveredHosts pulls the two newest images on each host that was down, as a container engine would after a
// reboot. These pulls expose any damage that the fault caused in the host's cache.
func (d *day) pullOnRecoveredHosts(e *episode) {
	for _, n := range d.Nodes {
		if !e.affects(n, down) {
			continue
		}
		for _, image := range d.upstream[max(0, len(d.upstream)-2):] {
			e.clients.Go(func() { d.pullUpstream(e, n, image) })
		}
	}
}

func (d *day) pullUpstream(e *episode, n *testfarm.Node, image upstreamImage) {
	mayFail := e.affects(n, down, offline) || (e.count(corruptUpstream) > 0 && image == e.image) ||
		e.lacksUpstream(n, image)
	repo := image.registry.Name + "/" + upstreamRepo

	start := time.Now()
	err := d.pull(n, repo, image.Image)
	mayBeUnverified := time.Since(start) >= timing.VerificationWait && slices.Contains(d.corrupted, image)
	if errors.Is(err, io.ErrUnexpectedEOF) && mayBeUnverified && !mayFail {
		// Allow one retry. The node may have timed out while verifying data left by an interrupted download, and
		// aborted the response after finding that the data was corrupt.
		err = d.pull(n, repo, image.Image)
	}

	if err == nil && e.reachesQuorum(n) {
		image.wasPulled.Store(true)
	}
	if err != nil && !mayFail {
		d.violate("P3", "pull of an upstream image failed: %v", err)
	}
}

// lacksUpstream reports whether a pull may fail because a node cannot reach the image's registry.
func (e *episode) lacksUpstream(n *testfarm.Node, image upstreamImage) bool {
	if e.failing == image.registry {
		return !e.survivesOutage[image] || e.affects(n, degraded)
	}
	return e.affects(n, uplinkFailure) && e.affects(n, degraded) // both the upstream and the peers may be unreachable
}

// markOutageSurvivors records which images must stay available during a registry outage (P15). An image qualifies if it
// has been pulled before and healthy servers hold all of its blobs. Copies on agents are ignored because they may be
// evicted.
func (d *day) markOutageSurvivors(e *episode) {
	e.survivesOutage = map[upstreamImage]bool{}
	for _, image := range d.upstream {
		isMissing := func(b images.Blob) bool {
			return !slices.ContainsFunc(d.lastHolders[b.Digest.String()], holder.IsServer)
		}
		isComplete := image.wasPulled.Load() && !slices.ContainsFunc(image.Blobs(), isMissing)
		e.survivesOutage[image] = isComplete && e.serversHealthy && !d.hasLostServer
	}
}

func (d *day) pullHosted(e *episode, n *testfarm.Node, image *images.Image) {
	if err := d.pull(n, hostedRepo, image); err != nil && e.reachesQuorum(n) {
		d.violate("P3", "pull of a hosted image failed: %v", err)
	}
}

// pull downloads an image by tag, three blobs at a time. Like Podman, it does not retry requests.
func (d *day) pull(n *testfarm.Node, repo string, image *images.Image) error {
	ctx, cancel := context.WithTimeout(d.t.Context(), requestTimeout)
	defer cancel()
	if err := d.get(ctx, n, repo+"/manifests/"+tagOf(image), image.Digest.Encoded()); err != nil {
		return err
	}

	var blobs errgroup.Group
	blobs.SetLimit(3)
	for _, b := range image.Blobs() {
		blobs.Go(func() error { return d.get(ctx, n, repo+"/blobs/"+b.Digest.String(), b.Digest.Encoded()) })
	}
	return blobs.Wait()
}

// get requests path and returns an error unless the response is complete and matches the SHA-256 sum. It records a
// complete but corrupt response as a violation (P2).
func (d *day) get(ctx context.Context, n *testfarm.Node, path, sum string) error {
	r := n.Request(ctx, http.MethodGet, path, "Accept", oci.MediaTypeOCIManifest)
	request := fmt.Sprintf("GET %.45s on %s", path, n.Name())
	switch {
	case r.Err != nil:
		return fmt.Errorf("%s failed after %d bytes and %v: %w", request, r.Size, r.Took.Round(time.Millisecond), r.Err)
	case r.Status != http.StatusOK:
		return fmt.Errorf("%s = %d after %v; want 200 (body: %.200s)",
			request, r.Status, r.Took.Round(time.Millisecond), bytes.TrimSpace(r.Body))
	case r.Sum != sum:
		d.violate("P2", "%s returned a complete %d-byte response that does not match its digest", request, r.Size)
		return fmt.Errorf("%s returned corrupt data", request)
	}
	return nil
}

// push pushes an image through n and records it in d.pushes if the push succeeds.
func (d *day) push(n *testfarm.Node, image *images.Image) error {
	ctx, cancel := context.WithTimeout(d.t.Context(), requestTimeout)
	defer cancel()
	if err := n.Push(ctx, image, hostedRepo, tagOf(image), images.Auth{}); err != nil {
		return err
	}

	d.pushesMu.Lock()
	defer d.pushesMu.Unlock()
	d.pushes = append(d.pushes, image)
	return nil
}

func (d *day) moveHostedTag(n *testfarm.Node, image *images.Image) {
	d.hosted.write(n.Name(), image.Digest.String(), func() bool {
		ctx, cancel := context.WithTimeout(d.t.Context(), requestTimeout)
		defer cancel()
		r := n.Send(ctx, http.MethodPut, hostedRepo+"/manifests/"+movingTag, bytes.NewReader(image.Raw), "Content-Type",
			image.MediaType)
		return r.Status == http.StatusCreated
	})
}

func (d *day) pin(server *testfarm.Node, version *images.Image) (err error) {
	d.pinned.write(server.Name(), version.Digest.String(), func() bool {
		ctx, cancel := context.WithTimeout(d.t.Context(), requestTimeout)
		defer cancel()
		name := pinnedRepo + ":" + movingTag + "@" + version.Digest.String()
		_, err = server.Admin().RunImageCommand(ctx, imageapi.SetPin, imageapi.Request{Images: []string{name}})
		return err == nil
	})
	return err
}

// resolve sends a HEAD request for movingTag and returns the response and the digest that the tag resolves to.
func (d *day) resolve(n *testfarm.Node, repo string) (testfarm.Reply, string) {
	ctx, cancel := context.WithTimeout(d.t.Context(), requestTimeout)
	defer cancel()
	r := n.Request(ctx, http.MethodHead, repo+"/manifests/"+movingTag, "Accept", oci.MediaTypeOCIManifest)
	return r, r.Header.Get("Docker-Content-Digest")
}

// readHostedTag resolves the hosted tag and records the result in its history. A node may return a stale digest only if
// it cannot reach a quorum and sets a Warning header.
func (d *day) readHostedTag(e *episode, n *testfarm.Node) {
	d.hosted.read(n.Name(), func() (string, bool) {
		r, digest := d.resolve(n, hostedRepo)
		mayBeStale := r.Header.Get("Warning") != "" && !e.reachesQuorum(n)
		answered := r.Status == http.StatusOK || r.Status == http.StatusNotFound
		return digest, answered && !mayBeStale
	})
}

// readPinnedTag resolves the pinned tag and records the result in its history. It omits results from nodes that may
// lack a quorum, because such nodes use the last pin that they saw.
func (d *day) readPinnedTag(e *episode, n *testfarm.Node) {
	d.pinned.read(n.Name(), func() (string, bool) {
		r, digest := d.resolve(n, pinnedRepo)
		if r.Status != http.StatusOK {
			return "", false
		}

		wasPinned := slices.ContainsFunc(d.versions, func(v *images.Image) bool { return v.Digest.String() == digest })
		// A replaced host's address may now belong to a new node that has not loaded the pins yet.
		if !wasPinned && n != e.replaced {
			d.violate("P7", "%s resolves the pinned tag to %.19s, which was never pinned", n.Name(), digest)
		}
		return digest, e.reachesQuorum(n)
	})
}

// affects reports whether any fault in the episode has one of the given effects on n.
func (e *episode) affects(n *testfarm.Node, effects ...effect) bool {
	return slices.ContainsFunc(e.faults, func(f fault) bool {
		return slices.Contains(f.hosts, n) && slices.Contains(effects, f.effect)
	})
}

// count returns the number of faults in the episode that have one of the given effects.
func (e *episode) count(effects ...effect) (count int64) {
	for _, f := range e.faults {
		if slices.Contains(effects, f.effect) {
			count++
		}
	}
	return count
}

// reachesQuorum reports whether n can reach a catalog quorum throughout the episode. All servers must be healthy,
// because a fault on any server may trigger a leader election.
func (e *episode) reachesQuorum(n *testfarm.Node) bool {
	return e.serversHealthy && !e.affects(n, down, offline, degraded)
}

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
	upstreamRepo = "library/app"       // gets a new image in each episode
	pinnedRepo   = "library/pinned"    // its tag movingTag is pinned to one version after another
	hostedRepo   = "farm.internal/app" // its tag movingTag follows the pushes
	movingTag    = "stable"

	// patience only ends a request that hangs. It is much longer than any fault.
	patience = 3 * time.Minute
)

// A workload is the content that the clients of a day use, and what they have been told about it.
type workload struct {
	upstream  []upstreamImage // of upstreamRepo, each with the tag tagOf
	corrupted []upstreamImage // those of which the upstream has once sent a wrong byte
	versions  []*images.Image // of pinnedRepo
	hosted    history
	pinned    history

	pushesMu sync.Mutex
	pushes   []*images.Image // acknowledged, each with the tag tagOf
}

// An upstreamImage is an image of upstreamRepo in one of the registries.
type upstreamImage struct {
	*images.Image
	registry  *testfarm.Upstream
	wasPulled *atomic.Bool // while no fault hit a server
}

// An episode is one round of load and faults.
type episode struct {
	image          upstreamImage // new at its registry
	faults         []fault
	replaced       *testfarm.Node         // the host that is lost for good, if any
	serversAreWell bool                   // no fault hits a server
	failing        *testfarm.Upstream     // the registry that has an outage, if any
	outlasting     map[upstreamImage]bool // see findOutlasting
	clients        sync.WaitGroup
	firstPushEnded chan struct{}

	sentBefore map[string]int64 // see sentBytes
}

func tagOf(i *images.Image) string { return i.Digest.Encoded()[:12] }

// newImage returns an image with one to three layers of up to maxBytes. A third of them are too small for a swarm.
func (d *day) newImage(maxBytes int64) *images.Image {
	sizes := make([]int64, 1+d.random.IntN(3))
	for i := range sizes {
		sizes[i] = 2048 + d.random.Int64N(pick(d, []int64{min(maxBytes, 200<<10), maxBytes, maxBytes}))
	}
	image, err := images.Random(d.t.TempDir(), d.random.Uint64(), sizes...)
	d.check(err)
	return image
}

// prepareWorkload pins a tag to another version than the upstream has, so that a host which ignores the pin is noticed.
// It also creates the hosted tag.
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
	e := &episode{image: image, firstPushEnded: make(chan struct{})}
	d.check(image.AddTo(image.registry, upstreamRepo, tagOf(image.Image)))
	d.upstream = append(d.upstream, e.image)
	d.note("episode %d begins", len(d.upstream))
	return e
}

// startLoad starts the clients of an episode. Most hosts pull the new image at once, and the rest is spread over span.
func (d *day) startLoad(e *episode, span time.Duration) {
	after := func(delay time.Duration, client func()) {
		e.clients.Go(func() {
			time.Sleep(delay)
			client()
		})
	}
	// Half of the requests come while the faults begin, and the others while they last or end.
	sometime := func() time.Duration { return d.upTo(pick(d, []time.Duration{3 * time.Second, span + 5*time.Second})) }

	nodes := slices.Clone(d.Nodes) // a replacement changes d.Nodes while the clients run
	// A stale read is most likely right after a write.
	readEverywhere := func(read func(*episode, *testfarm.Node)) {
		for _, n := range nodes {
			after(0, func() { read(e, n) })
		}
	}

	for _, n := range d.Nodes {
		if d.random.IntN(3) > 0 {
			after(d.upTo(2*time.Second), func() { d.pullUpstream(e, n, e.image) })
		}
		if old := pick(d, d.upstream); d.random.IntN(4) == 0 {
			after(sometime(), func() { d.pullUpstream(e, n, old) })
		}
		after(sometime(), func() { d.readHostedTag(e, n) })
		after(sometime(), func() { d.readPinnedTag(e, n) })
	}
	for i := range 3 {
		from := pick(d, d.Nodes)
		to := pick(d, d.Nodes)
		image := d.newImage(400 << 10)
		delay := sometime()
		if i == 0 {
			delay = d.upTo(2 * time.Second)
		}
		after(delay, func() {
			pushed := d.push(from, image) == nil
			if i == 0 {
				close(e.firstPushEnded)
			}
			if pushed {
				d.moveHostedTag(from, image)
				readEverywhere(d.readHostedTag)
				d.pullHosted(e, to, image)
			}
		})
	}
	for range 2 {
		server, version := pick(d, d.Servers()), pick(d, d.versions)
		after(sometime(), func() {
			_ = d.pin(server, version) // the history records the outcome
			readEverywhere(d.readPinnedTag)
		})
	}
}

// pullOnRecoveredHosts makes each host that was down pull the last two images, as its engine would after a reboot. That
// reads what the fault has left in its cache.
func (d *day) pullOnRecoveredHosts(e *episode) {
	for _, n := range d.Nodes {
		if !e.hits(n, down) {
			continue
		}
		for _, image := range d.upstream[max(0, len(d.upstream)-2):] {
			e.clients.Go(func() { d.pullUpstream(e, n, image) })
		}
	}
}

func (d *day) pullUpstream(e *episode, n *testfarm.Node, image upstreamImage) {
	mayFail := e.hits(n, down, offline) || (e.count(wrongUpstream) > 0 && image == e.image) || e.lacksUpstream(n, image)
	repo := image.registry.Name + "/" + upstreamRepo
	start := time.Now()
	err := d.pull(n, repo, image.Image)
	mayHaveOldBytes := time.Since(start) >= timing.VerificationWait && slices.Contains(d.corrupted, image)
	if errors.Is(err, io.ErrUnexpectedEOF) && mayHaveOldBytes && !mayFail {
		// The download was too slow to prove the pieces of an interrupted one before the client got them.
		err = d.pull(n, repo, image.Image)
	}
	if err == nil && e.reachesQuorum(n) {
		image.wasPulled.Store(true)
	}
	if err != nil && !mayFail {
		d.violate("P3", "%v", err)
	}
}

// lacksUpstream reports whether a pull may fail because a node cannot reach the image's registry.
func (e *episode) lacksUpstream(n *testfarm.Node, image upstreamImage) bool {
	if e.failing == image.registry {
		return !e.outlasting[image] || e.hits(n, degraded)
	}
	return e.hits(n, cutOff) && e.hits(n, degraded) // it may reach neither the upstream nor the farm
}

// findOutlasting notes the images that must outlast an outage of their registry (P15): the farm knows them, and no
// other fault takes their blobs away. Only servers count as holders, because agents evict.
func (d *day) findOutlasting(e *episode) {
	e.outlasting = map[upstreamImage]bool{}
	for _, image := range d.upstream {
		isMissing := func(b images.Blob) bool {
			return !slices.ContainsFunc(d.lastHolders[b.Digest.String()], holder.IsServer)
		}
		isWhole := image.wasPulled.Load() && !slices.ContainsFunc(image.Blobs(), isMissing)
		e.outlasting[image] = isWhole && e.serversAreWell && !d.hasLostServer
	}
}

func (d *day) pullHosted(e *episode, n *testfarm.Node, image *images.Image) {
	if err := d.pull(n, hostedRepo, image); err != nil && e.reachesQuorum(n) {
		d.violate("P3", "%v", err)
	}
}

// pull gets an image by its tag, three blobs at a time. Like podman, it repeats no request.
func (d *day) pull(n *testfarm.Node, repo string, image *images.Image) error {
	ctx, cancel := context.WithTimeout(d.t.Context(), patience)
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

// get returns an error unless the response is complete and has this SHA-256. A complete response with other bytes
// breaks P2.
func (d *day) get(ctx context.Context, n *testfarm.Node, path, sum string) error {
	r := n.Request(ctx, http.MethodGet, path, "Accept", oci.MediaTypeOCIManifest)
	request := fmt.Sprintf("GET %.45s on %s", path, n.Name())
	switch {
	case r.Err != nil:
		return fmt.Errorf("%s failed after %d bytes and %v: %w", request, r.Size, r.Took.Round(time.Millisecond), r.Err)
	case r.Status != http.StatusOK:
		return fmt.Errorf("%s = %d after %v: %.200s",
			request, r.Status, r.Took.Round(time.Millisecond), bytes.TrimSpace(r.Body))
	case r.Sum != sum:
		d.violate("P2", "%s is complete, and has %d wrong bytes", request, r.Size)
		return fmt.Errorf("%s has the wrong bytes", request)
	}
	return nil
}

// push returns nil if the farm has acknowledged the image.
func (d *day) push(n *testfarm.Node, image *images.Image) error {
	ctx, cancel := context.WithTimeout(d.t.Context(), patience)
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
		ctx, cancel := context.WithTimeout(d.t.Context(), patience)
		defer cancel()
		r := n.Send(ctx, http.MethodPut, hostedRepo+"/manifests/"+movingTag, bytes.NewReader(image.Raw), "Content-Type",
			image.MediaType)
		return r.Status == http.StatusCreated
	})
}

func (d *day) pin(server *testfarm.Node, version *images.Image) (err error) {
	d.pinned.write(server.Name(), version.Digest.String(), func() bool {
		ctx, cancel := context.WithTimeout(d.t.Context(), patience)
		defer cancel()
		name := pinnedRepo + ":" + movingTag + "@" + version.Digest.String()
		_, err = server.Admin().RunImageCommand(ctx, imageapi.SetPin, imageapi.Request{Images: []string{name}})
		return err == nil
	})
	return err
}

// resolve returns the response to a HEAD request for movingTag, and the digest in it.
func (d *day) resolve(n *testfarm.Node, repo string) (testfarm.Reply, string) {
	ctx, cancel := context.WithTimeout(d.t.Context(), patience)
	defer cancel()
	r := n.Request(ctx, http.MethodHead, repo+"/manifests/"+movingTag, "Accept", oci.MediaTypeOCIManifest)
	return r, r.Header.Get("Docker-Content-Digest")
}

// readHostedTag adds a read to the history of the hosted tag. Only a node without a quorum may give an old digest, with
// a warning.
func (d *day) readHostedTag(e *episode, n *testfarm.Node) {
	d.hosted.read(n.Name(), func() (string, bool) {
		r, digest := d.resolve(n, hostedRepo)
		excused := r.Header.Get("Warning") != "" && !e.reachesQuorum(n)
		answered := r.Status == http.StatusOK || r.Status == http.StatusNotFound
		return digest, answered && !excused
	})
}

// readPinnedTag adds a read to the history of the pin. A node without a quorum uses the last pin that it has seen.
func (d *day) readPinnedTag(e *episode, n *testfarm.Node) {
	d.pinned.read(n.Name(), func() (string, bool) {
		r, digest := d.resolve(n, pinnedRepo)
		if r.Status != http.StatusOK {
			return "", false
		}
		wasPinned := slices.ContainsFunc(d.versions, func(v *images.Image) bool { return v.Digest.String() == digest })
		// Its address may have gone to a new host that is not ready, and knows no pin yet.
		if !wasPinned && n != e.replaced {
			d.violate("P7", "%s resolves the pinned tag to %.19s, which was never pinned", n.Name(), digest)
		}
		return digest, e.reachesQuorum(n)
	})
}

// hits reports whether a fault of the episode has one of these effects on a node.
func (e *episode) hits(n *testfarm.Node, effects ...effect) bool {
	return slices.ContainsFunc(e.faults, func(f fault) bool {
		return slices.Contains(f.hosts, n) && slices.Contains(effects, f.effect)
	})
}

// count returns the number of faults with one of these effects.
func (e *episode) count(effects ...effect) (count int64) {
	for _, f := range e.faults {
		if slices.Contains(effects, f.effect) {
			count++
		}
	}
	return count
}

// reachesQuorum reports whether a node can rely on the catalog throughout the episode. A fault of any server may cause
// an election.
func (e *episode) reachesQuorum(n *testfarm.Node) bool {
	return e.serversAreWell && !e.hits(n, down, offline, degraded)
}

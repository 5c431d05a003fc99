//go:build system

package e2e

import (
	"archive/tar"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/fstest"
	"time"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// roundPause returns a random time to wait between rounds of pulls and pushes. Each push adds an image, so the pause
// limits how many images accumulate on a fast machine.
func roundPause() time.Duration {
	if *strictClients {
		return rand.N(200 * time.Millisecond)
	}
	return rand.N(2 * time.Second)
}

// An engine is a registry client that can import images in addition to pushing and pulling them.
type engine struct {
	// prefix is the engine's name prefix for hosted images: farm.internal, optionally preceded by the node's address.
	prefix string
	push   func(ctx context.Context, image string) error
	// pull pulls the image and returns an error unless it has the given config digest.
	pull func(ctx context.Context, image, configHex string) error
	// importImage loads a single-layer image into the engine.
	importImage func(ctx context.Context, name string, image *images.Image) error
}

// importWith returns a function that loads an image into an engine. The function writes the image to an archive and
// runs cli with args followed by the archive's path.
func importWith(
	h *netfarm.Host, cli func(context.Context, ...string) (string, error), args ...string,
) func(context.Context, string, *images.Image) error {
	return func(ctx context.Context, name string, image *images.Image) error {
		path := filepath.Join(h.Dir(), "image.tar")
		if err := writeArchive(path, name, image); err != nil {
			return err
		}
		return errorOf(cli(ctx, append(args, path)...))
	}
}

// dockerEngine starts dockerd on a host.
func dockerEngine(ctx context.Context, h *netfarm.Host) (e engine, err error) {
	d, err := h.StartDockerd(ctx, dockerMirror)
	e.prefix = nodePrefix
	e.importImage = importWith(h, d.CLI, "load", "--input")
	e.push = func(ctx context.Context, image string) error { return errorOf(d.CLI(ctx, "push", image)) }
	e.pull = func(ctx context.Context, image, configHex string) error {
		if err := d.Pull(ctx, image); err != nil {
			return err
		}
		return wantImageID(configHex)(d.ImageID(ctx, image))
	}
	return e, err
}

// farmToml is the hosts.toml file for farm.internal.
const farmToml = `[host."http://127.0.0.1:5000/v2/farm.internal"]
  capabilities = ["pull", "resolve", "push"]
  override_path = true
`

// containerdEngine starts containerd on a host.
func containerdEngine(ctx context.Context, h *netfarm.Host) (e engine, err error) {
	c, err := h.StartContainerd(ctx)
	registries := map[string]string{"docker.io": hubToml, "farm.internal": farmToml}
	e.prefix = "farm.internal"
	e.importImage = importWith(h, c.CLI, "images", "import")
	e.push = func(ctx context.Context, image string) error { return c.Push(ctx, "default", registries, image) }
	e.pull = func(ctx context.Context, image, configHex string) error {
		if err := c.Pull(ctx, "default", registries, image); err != nil {
			return err
		}
		return errorOf(c.CLI(ctx, "content", "get", "sha256:"+configHex))
	}
	return e, err
}

func errorOf(_ string, err error) error { return err }

// A tolerance specifies which operations may fail during a test phase.
type tolerance bool

const (
	noFailures    tolerance = false
	pushesMayFail tolerance = true
)

// A tally holds the statistics for one type of operation during a test phase.
type tally struct {
	all, failed int
	slowest     time.Duration
	mayFail     bool
}

func (c tally) String() string {
	return fmt.Sprintf("%3d total, %d failed, slowest %4.1f s", c.all, c.failed, c.slowest.Seconds())
}

// A load generates engine traffic in rounds. In each round, an engine pulls an upstream image, pushes a new image, and
// pulls two hosted images. Operations are not retried, and any error fails the test unless the current phase allows it.
type load struct {
	*world
	t     *testing.T
	seeds atomic.Uint64

	mu                                      sync.Mutex
	phase                                   string
	workers                                 map[*managedHost]*worker
	upstreamImage                           *images.Image // newest image in the upstream registry
	pushes                                  []pushedImage // images that were pushed successfully
	upstreamPulls, hostedPulls, triedPushes tally
}

// A worker generates the load on one host.
type worker struct {
	*managedHost
	stop              context.CancelFunc // stops the worker after its current round
	done              chan struct{}
	abandoned         atomic.Bool   // if set, the worker's failures are ignored
	started, finished atomic.Int64  // number of rounds started and finished
	pulled            *images.Image // most recently pulled upstream image
}

func newLoad(t *testing.T, w *world) *load {
	return &load{world: w, t: t, workers: map[*managedHost]*worker{}}
}

// start generates load on h until stop or abandon is called, or the test finishes.
func (l *load) start(h *managedHost) {
	ctx, abort := context.WithCancel(l.ctx)
	working, stop := context.WithCancel(ctx)
	w := &worker{managedHost: h, stop: stop, done: make(chan struct{})}
	l.t.Cleanup(func() {
		w.abandoned.Store(true)
		abort()
		<-w.done
	})

	l.mu.Lock()
	defer l.mu.Unlock()
	l.workers[h] = w

	go func() {
		defer close(w.done)
		for working.Err() == nil {
			w.started.Add(1)
			if err := l.round(ctx, w); err != nil && ctx.Err() == nil {
				l.t.Error(err)
			}
			w.finished.Add(1)

			select {
			case <-working.Done():
			case <-time.After(roundPause()):
			}
		}
	}()
}

// stop stops the load on the hosts and waits for their current rounds to finish.
func (l *load) stop(hosts ...*managedHost) {
	var group sync.WaitGroup
	for _, h := range hosts {
		group.Go(func() { <-l.remove(h).done })
	}
	group.Wait()
}

// abandon stops the load on h without waiting for the current round to finish, and ignores any further failures on h.
func (l *load) abandon(h *managedHost) { l.remove(h).abandoned.Store(true) }

// remove unregisters and returns h's worker, which exits after its current round.
func (l *load) remove(h *managedHost) *worker {
	l.mu.Lock()
	defer l.mu.Unlock()
	w := l.workers[h]
	delete(l.workers, h)
	w.stop()
	return w
}

// awaitRound waits until every active worker has completed a round that started after the call. It returns an error if
// the test times out first.
func (l *load) awaitRound() error {
	want := map[*worker]int64{}
	l.mu.Lock()
	for _, w := range l.workers {
		want[w] = w.started.Load() + 1
	}
	l.mu.Unlock()

	return process.Poll(l.ctx, func(context.Context) error {
		for w, rounds := range want {
			if w.finished.Load() < rounds {
				return fmt.Errorf("%s has not finished its round of pulls and pushes", w.Name())
			}
		}
		return nil
	})
}

// beginPhase starts a new test phase and resets the operation counts.
func (l *load) beginPhase(name string, allowed tolerance) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.phase = name
	l.upstreamPulls = tally{}
	l.hostedPulls = tally{}
	l.triedPushes = tally{mayFail: allowed == pushesMayFail}
}

// counts returns a one-line summary of the operations in the current phase.
func (l *load) counts() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprintf("upstream pulls %v | hosted pulls %v | pushes %v", l.upstreamPulls, l.hostedPulls, l.triedPushes)
}

// round runs one round of pulls and pushes. It returns an error only if it cannot create or import a test image.
func (l *load) round(ctx context.Context, w *worker) (err error) {
	pull := func(c *tally, name string, image *images.Image) {
		l.try(ctx, w, c, func(ctx context.Context) error { return w.engine.pull(ctx, name, image.Config.Digest.Hex()) })
	}

	if w.pulled, err = l.upstreamImageAfter(w.pulled); err != nil {
		return err
	}
	pull(&l.upstreamPulls, "docker.io/library/app:"+tagOf(w.pulled), w.pulled)

	p, err := l.importImage(ctx, w.managedHost)
	if err != nil {
		return err
	}
	acknowledged := l.try(ctx, w, &l.triedPushes, func(ctx context.Context) error {
		return w.engine.push(ctx, w.engine.prefix+"/"+p.name)
	})

	l.mu.Lock()
	earlier := l.pushes
	if acknowledged {
		l.pushes = append(l.pushes, p)
	}
	l.mu.Unlock()

	if n := len(earlier); n > 0 {
		for _, p := range []pushedImage{earlier[n-1], earlier[rand.IntN(n)]} {
			pull(&l.hostedPulls, w.engine.prefix+"/"+p.name, p.image)
		}
	}
	return nil
}

// try runs a pull or a push once, counts it in c, and reports whether it succeeded.
func (l *load) try(ctx context.Context, w *worker, c *tally, do func(context.Context) error) bool {
	ctx, cancel := context.WithTimeout(ctx, pullTime)
	defer cancel()
	began := time.Now()
	err := do(ctx)
	if w.abandoned.Load() {
		return err == nil
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	c.all++
	c.slowest = max(c.slowest, time.Since(began))

	if err != nil {
		c.failed++
		err = fmt.Errorf("operation on %s failed in phase %q (started %s, finished %s): %w",
			w.Name(), l.phase, began.Format(time.StampMilli), time.Now().Format(time.StampMilli), err)
		if c.mayFail {
			systemtest.Notef(l.t, "tolerated failure: %v", err)
		} else {
			l.t.Error(fmt.Errorf("%w\n%s", err, lastWarnings(w.node.Log())))
		}
	}
	return err == nil
}

// lastWarnings returns the last three warning or error lines in a node's log.
func lastWarnings(log string) string {
	lines := slices.DeleteFunc(slices.Collect(strings.Lines(log)), func(line string) bool {
		return !strings.Contains(line, "WARN") && !strings.Contains(line, "ERROR")
	})
	return strings.Join(lines[max(0, len(lines)-3):], "")
}

// upstreamImageAfter returns the next upstream image for a host whose previous pull was the image last. It publishes a
// new image only if last is the newest, so that all hosts pull the same images at about the same time.
func (l *load) upstreamImageAfter(last *images.Image) (*images.Image, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.upstreamImage != last {
		return l.upstreamImage, nil
	}

	image, err := l.newImage(images.GzipStored, 3*mib/2) // large enough to be transferred in two pieces
	if err != nil {
		return nil, err
	}
	l.upstreamImage = image
	return image, image.AddTo(l.hub, "library/app", tagOf(image))
}

// importImage loads a new image into h's engine and names it for a push to the farm. Its layer does not yet exist in
// the farm or the upstream.
func (l *load) importImage(ctx context.Context, h *managedHost) (pushedImage, error) {
	// Vary the size, so that about half of the layers are large enough for piece-by-piece transfer between peers.
	image, err := l.newImage(images.Plain, 2048+rand.Int64N(mib/2))
	if err != nil {
		return pushedImage{}, err
	}
	p := pushedImage{h.Name() + "/app:" + tagOf(image), image}
	return p, h.engine.importImage(ctx, h.engine.prefix+"/"+p.name, image)
}

// newImage builds an image with a single, unique layer.
func (l *load) newImage(compression images.Compression, size int64) (*images.Image, error) {
	return images.Build(l.ctx, filepath.Join(l.farm.Dir(), "images"), images.Spec{
		Docker:      true,
		Compression: compression,
		Layers:      images.RandomLayers(l.seeds.Add(1), size),
	})
}

func tagOf(image *images.Image) string { return image.Digest.Hex()[:12] }

// writeArchive writes a single-layer image to path in the docker save format.
func writeArchive(path, name string, image *images.Image) error {
	config, configErr := os.ReadFile(image.Config.Path)
	layer, layerErr := os.ReadFile(image.Layers[0].Path)
	file, err := os.Create(path)
	if err != nil {
		return err
	}

	archive := tar.NewWriter(file)
	err = archive.AddFS(fstest.MapFS{
		"manifest.json": {
			Data: fmt.Appendf(nil, `[{"Config": "config.json", "Layers": ["layer.tar"], "RepoTags": [%q]}]`, name),
		},
		"config.json": {Data: config},
		"layer.tar":   {Data: layer},
	})
	return errors.Join(configErr, layerErr, err, archive.Close(), file.Close())
}

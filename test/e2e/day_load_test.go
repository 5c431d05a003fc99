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

// roundPause returns the random pause of a host between two rounds. It limits the number of images on a fast machine.
func roundPause() time.Duration {
	if *strictDay {
		return rand.N(200 * time.Millisecond)
	}
	return rand.N(2 * time.Second)
}

// An engine is a publisher that can import images.
type engine struct {
	publisher
	// importImage gives the engine an image with one layer.
	importImage func(ctx context.Context, name string, image *images.Image) error
}

// importWith returns an importImage that runs an engine's command with the path of an archive as its last argument.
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
	e.by = atNode
	e.importImage = importWith(h, d.CLI, "load", "--input")
	e.push = func(ctx context.Context, image string) error { return errorOf(d.CLI(ctx, "push", image)) }
	e.pull = func(ctx context.Context, image, configuration string) error {
		if err := d.Pull(ctx, image); err != nil {
			return err
		}
		return wants(configuration)(d.ImageID(ctx, image))
	}
	return e, err
}

// containerdEngine starts containerd on a host.
func containerdEngine(ctx context.Context, h *netfarm.Host) (e engine, err error) {
	c, err := h.StartContainerd(ctx)
	registries := map[string]string{"docker.io": hubToml, "farm.internal": farmToml}
	e.by = "farm.internal"
	e.importImage = importWith(h, c.CLI, "images", "import")
	e.push = func(ctx context.Context, image string) error { return c.Push(ctx, "default", registries, image) }
	e.pull = func(ctx context.Context, image, configuration string) error {
		if err := c.Pull(ctx, "default", registries, image); err != nil {
			return err
		}
		return errorOf(c.CLI(ctx, "content", "get", "sha256:"+configuration))
	}
	return e, err
}

func errorOf(_ string, err error) error { return err }

// A tolerance says which failures a phase of the day allows.
type tolerance bool

const (
	noFailures    tolerance = false
	pushesMayFail tolerance = true
)

// A tally counts the operations of one kind in a phase.
type tally struct {
	all, failed int
	slowest     time.Duration
	mayFail     bool
}

func (c tally) String() string {
	return fmt.Sprintf("%3d, %d failed, slowest %4.1f s", c.all, c.failed, c.slowest.Seconds())
}

// A load makes engines work in rounds. In a round, an engine pulls an upstream image, pushes a new image, and pulls two
// hosted ones. The load repeats no operation. It fails the test for each failure that the phase does not allow.
type load struct {
	*world
	t     *testing.T
	seeds atomic.Uint64

	mu                                      sync.Mutex
	phase                                   string
	workers                                 map[*dayHost]*worker
	upstreamImage                           *images.Image // the newest
	pushes                                  []pushed      // acknowledged
	upstreamPulls, hostedPulls, triedPushes tally
}

// A worker runs the rounds of one host.
type worker struct {
	*dayHost
	stop         context.CancelFunc // ends the worker after its round
	done         chan struct{}
	abandoned    atomic.Bool   // its failures do not count
	begun, ended atomic.Int64  // rounds
	pulled       *images.Image // the last one from the upstream
}

func newLoad(t *testing.T, w *world) *load {
	return &load{world: w, t: t, workers: map[*dayHost]*worker{}}
}

// start makes the engine of a host work until stop, abandon, or the end of the test.
func (l *load) start(h *dayHost) {
	ctx, abort := context.WithCancel(l.ctx)
	working, stop := context.WithCancel(ctx)
	w := &worker{dayHost: h, stop: stop, done: make(chan struct{})}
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
			w.begun.Add(1)
			if err := l.round(ctx, w); err != nil && ctx.Err() == nil {
				l.t.Error(err)
			}
			w.ended.Add(1)
			select {
			case <-working.Done():
			case <-time.After(roundPause()):
			}
		}
	}()
}

// stop blocks until the hosts have ended their last round.
func (l *load) stop(hosts ...*dayHost) {
	var group sync.WaitGroup
	for _, h := range hosts {
		group.Go(func() { <-l.remove(h).done })
	}
	group.Wait()
}

// abandon ignores the failures of a host from now on. The host continues its round, and starts no other.
func (l *load) abandon(h *dayHost) { l.remove(h).abandoned.Store(true) }

// remove tells the worker of a host to end after its round, and returns it.
func (l *load) remove(h *dayHost) *worker {
	l.mu.Lock()
	defer l.mu.Unlock()
	w := l.workers[h]
	delete(l.workers, h)
	w.stop()
	return w
}

// awaitRound blocks until each working host has done a whole round that began after the call. It fails at the test's
// time limit.
func (l *load) awaitRound() error {
	want := map[*worker]int64{}
	l.mu.Lock()
	for _, w := range l.workers {
		want[w] = w.begun.Load() + 1
	}
	l.mu.Unlock()
	return process.Poll(l.ctx, func(context.Context) error {
		for w, rounds := range want {
			if w.ended.Load() < rounds {
				return fmt.Errorf("%s has not ended its round", w.Name())
			}
		}
		return nil
	})
}

// beginPhase resets the counts.
func (l *load) beginPhase(name string, allowed tolerance) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.phase = name
	l.upstreamPulls = tally{}
	l.hostedPulls = tally{}
	l.triedPushes = tally{mayFail: allowed == pushesMayFail}
}

// counts returns a line with the counts of the phase.
func (l *load) counts() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return fmt.Sprintf("upstream pulls %v | hosted pulls %v | pushes %v", l.upstreamPulls, l.hostedPulls, l.triedPushes)
}

// round runs one round. It returns an error only when it cannot prepare an image.
func (l *load) round(ctx context.Context, w *worker) (err error) {
	pull := func(c *tally, name string, image *images.Image) {
		l.try(ctx, w, c, func(ctx context.Context) error { return w.engine.pull(ctx, name, image.Config.Digest.Hex()) })
	}
	if w.pulled, err = l.upstreamImageAfter(w.pulled); err != nil {
		return err
	}
	pull(&l.upstreamPulls, "docker.io/library/app:"+tagOf(w.pulled), w.pulled)

	p, err := l.importImage(ctx, w.dayHost)
	if err != nil {
		return err
	}
	acknowledged := l.try(ctx, w, &l.triedPushes, func(ctx context.Context) error {
		return w.engine.push(ctx, w.engine.by+"/"+p.name)
	})
	l.mu.Lock()
	earlier := l.pushes
	if acknowledged {
		l.pushes = append(l.pushes, p)
	}
	l.mu.Unlock()

	if n := len(earlier); n > 0 {
		for _, p := range []pushed{earlier[n-1], earlier[rand.IntN(n)]} {
			pull(&l.hostedPulls, w.engine.by+"/"+p.name, p.image)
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
		err = fmt.Errorf("%s, in phase %q from %s to %s: %w",
			w.Name(), l.phase, began.Format(time.StampMilli), time.Now().Format(time.StampMilli), err)
		if c.mayFail {
			systemtest.Notef(l.t, "allowed: %v", err)
		} else {
			l.t.Error(fmt.Errorf("%w\n%s", err, lastWarnings(w.node.Log())))
		}
	}
	return err == nil
}

// lastWarnings returns the last three warnings and errors of a node's log.
func lastWarnings(log string) string {
	lines := slices.DeleteFunc(slices.Collect(strings.Lines(log)), func(line string) bool {
		return !strings.Contains(line, "WARN") && !strings.Contains(line, "ERROR")
	})
	return strings.Join(lines[max(0, len(lines)-3):], "")
}

// upstreamImageAfter returns the upstream's newest image. If that is last, it first adds a new one. So hosts pull the
// same images at about the same time.
func (l *load) upstreamImageAfter(last *images.Image) (*images.Image, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.upstreamImage != last {
		return l.upstreamImage, nil
	}
	image, err := l.newImage(images.GzipStored, 3*mib/2) // two pieces
	if err != nil {
		return nil, err
	}
	l.upstreamImage = image
	return image, image.AddTo(l.hub, "library/app", tagOf(image))
}

// importImage gives the engine of a host a new image with a hosted name. Neither the farm nor the upstream has its
// layer.
func (l *load) importImage(ctx context.Context, h *dayHost) (pushed, error) {
	// About half of the layers are large enough for a swarm.
	image, err := l.newImage(images.Plain, 2048+rand.Int64N(mib/2))
	if err != nil {
		return pushed{}, err
	}
	p := pushed{h.Name() + "/app:" + tagOf(image), image}
	return p, h.engine.importImage(ctx, h.engine.by+"/"+p.name, image)
}

// newImage makes an image with one layer that no other image has.
func (l *load) newImage(packing images.Compression, size int64) (*images.Image, error) {
	return images.Build(l.ctx, filepath.Join(l.farm.Dir(), "images"), images.Spec{
		Docker:      true,
		Compression: packing,
		Layers:      images.RandomLayers(l.seeds.Add(1), size),
	})
}

func tagOf(image *images.Image) string { return image.Digest.Hex()[:12] }

// writeArchive writes an image with one layer to a file, in the format of docker save.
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

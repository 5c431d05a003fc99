package snapshotter

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/progress"
)

const (
	// responseTimeout is how long to wait for the node to respond to a layer request.
	responseTimeout = 5 * time.Second
	// stallTimeout is how long a download may go without receiving data before it is aborted.
	stallTimeout = 30 * time.Second
	// prefetchTTL is how long to keep a prefetched layer that no pull has claimed, measured from the last activity in
	// the image's pull. A timeout is needed because containerd does not report when a pull finishes.
	prefetchTTL = 2 * time.Minute
)

var (
	errNodeUnresponsive = errors.New("the node is not responding")
	errNoFile           = errors.New("the node has not stored the layer")
	errStopping         = errors.New("p2pengine is shutting down")
)

// downloads manages concurrent downloads of unpacked layers from the node.
type downloads struct {
	dir     string
	nodeDir string // see Config.NodeDir
	node    Node
	// onOpen, if not nil, is called once per download, after the node confirms that the unpacked layer exists. It runs
	// concurrently with the download.
	onOpen func(context.Context, p2pengineapi.LayerQuery, p2pengineapi.Layer)
	tasks  sync.WaitGroup

	mu  sync.Mutex
	all map[*download]bool
	// waiting holds prefetched downloads that no pull has claimed yet. The key includes the image name, because access
	// is authorized per repository.
	waiting map[p2pengineapi.LayerQuery]*download
	stopped bool
}

// A download fetches one unpacked layer. A prefetched download stays in downloads.waiting until it is claimed or
// expires.
type download struct {
	manager *downloads
	image   string
	cancel  context.CancelCauseFunc
	expiry  *time.Timer // nil once claimed; guarded by downloads.mu
	done    chan struct{}

	onOpenTasks sync.WaitGroup
	onOpenOnce  sync.Once

	// The following fields are set before done is closed.
	layer   p2pengineapi.Layer
	path    string // the verified and synced file
	err     error
	linkErr error // why the file was copied instead of hard-linked, or nil
}

func newDownloads(dir string, node Node) *downloads {
	return &downloads{dir: dir, node: node, all: map[*download]bool{}, waiting: map[p2pengineapi.LayerQuery]*download{}}
}

// claim returns the download for q, starting a new one if the layer was not prefetched. The caller takes ownership of
// the download and must call its discard method.
func (ds *downloads) claim(ctx context.Context, q p2pengineapi.LayerQuery) *download {
	ds.mu.Lock()
	defer ds.mu.Unlock()

	d := ds.waiting[q]
	if d == nil {
		return ds.start(ctx, q)
	}

	delete(ds.waiting, q)
	d.expiry.Stop()
	d.expiry = nil
	return d
}

// prefetch starts downloading an unpacked layer in the background, before the pull needs it. The download is discarded
// if no pull claims it within prefetchTTL. Prefetching the same layer again only restarts that timer.
func (ds *downloads) prefetch(ctx context.Context, q p2pengineapi.LayerQuery) {
	ds.mu.Lock()
	defer ds.mu.Unlock()

	if d := ds.waiting[q]; d != nil {
		d.expiry.Reset(prefetchTTL)
		return
	}

	d := ds.start(ctx, q)
	d.expiry = time.AfterFunc(prefetchTTL, func() {
		if ds.release(q, d) {
			d.discard()
		}
	})
	ds.waiting[q] = d
}

// release removes an expired prefetch from ds.waiting and reports whether it did so. If the image is still being
// pulled, release keeps the prefetch and restarts its expiry timer instead.
func (ds *downloads) release(q p2pengineapi.LayerQuery, d *download) bool {
	ds.mu.Lock()
	defer ds.mu.Unlock()

	if ds.waiting[q] != d {
		return false
	}

	for other := range ds.all {
		isClaimed := other.expiry == nil
		if isClaimed && other.image == q.Image {
			d.expiry.Reset(prefetchTTL)
			return false
		}
	}

	delete(ds.waiting, q)
	return true
}

// start begins a background download that continues even if ctx is cancelled. The caller must hold ds.mu.
func (ds *downloads) start(ctx context.Context, q p2pengineapi.LayerQuery) *download {
	ctx, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	d := &download{manager: ds, image: q.Image, cancel: cancel, done: make(chan struct{})}
	if ds.stopped {
		d.err = errStopping
		close(d.done)
		return d
	}

	ds.all[d] = true
	ds.tasks.Go(func() {
		defer close(d.done)
		if d.err = d.run(ctx, q); d.err != nil {
			cancel(d.err)
		}
		d.onOpenTasks.Wait()
	})
	return d
}

// stop cancels all downloads and waits for them.
func (ds *downloads) stop() {
	ds.mu.Lock()
	ds.stopped = true
	for d := range ds.all {
		d.cancel(errStopping)
	}
	ds.mu.Unlock()
	ds.tasks.Wait()
}

// run fetches the layer by hard-linking the node's file. If linking is not possible, it downloads a copy.
func (d *download) run(ctx context.Context, q p2pengineapi.LayerQuery) error {
	source, err := openNodeDir(d.manager.nodeDir, d.manager.dir)
	if err != nil {
		d.linkErr = err
		return d.copy(ctx, q)
	}
	defer source.close()

	layer, err := d.awaitFile(ctx, q)
	if err != nil && !errors.Is(err, errNoFile) {
		return err // do not fall back to copying, which would fail the same way
	}

	path := filepath.Join(d.manager.dir, "layer-"+rand.Text())
	if err == nil {
		err = source.hardLink(layer, path)
	}
	if err != nil {
		d.linkErr = err
		return d.copy(ctx, q)
	}

	d.layer = layer
	d.path = path
	return nil
}

// open requests the layer from the node. The first successful request also starts the onOpen callback.
func (d *download) open(ctx context.Context, q p2pengineapi.LayerQuery) (p2pengineapi.Layer, io.ReadCloser, error) {
	layer, body, err := openLayer(ctx, d.manager.node, q)
	if err == nil && d.manager.onOpen != nil {
		q.HardLink = false
		d.onOpenOnce.Do(func() { d.onOpenTasks.Go(func() { d.manager.onOpen(ctx, q, layer) }) })
	}
	return layer, body, err
}

// awaitFile blocks until the node has stored the entire layer on disk.
func (d *download) awaitFile(ctx context.Context, q p2pengineapi.LayerQuery) (p2pengineapi.Layer, error) {
	q.HardLink = true
	layer, body, err := d.open(ctx, q)
	if err != nil {
		return layer, err
	}
	defer func() { _ = body.Close() }()

	_, err = io.Copy(io.Discard, body)
	if errors.Is(err, io.ErrUnexpectedEOF) { // the node's disk may be full, so let the caller stream a copy
		return layer, errNoFile
	}
	return layer, err
}

// copy downloads a layer into a temporary file, verifies it, and sets d.layer and d.path.
func (d *download) copy(ctx context.Context, q p2pengineapi.LayerQuery) error {
	layer, body, err := d.open(ctx, q)
	if err != nil {
		return err
	}
	defer func() { _ = body.Close() }()

	f, err := os.CreateTemp(d.manager.dir, "layer-")
	if err != nil {
		return err
	}

	d.layer = layer
	d.path = f.Name()
	if err := errors.Join(copyVerified(f, body, layer), f.Close()); err != nil {
		_ = os.Remove(d.path) // free the space now, so that the engine can unpack the layer itself
		return err
	}
	return nil
}

// copyVerified writes a layer to f, checks its digest, and syncs f.
func copyVerified(f *os.File, r io.Reader, layer p2pengineapi.Layer) error {
	const writeBackBytes = 8 << 20
	hash := layer.Digest.New()
	buf := make([]byte, 256<<10)
	for offset := int64(0); offset < layer.Size; offset += writeBackBytes {
		n := min(writeBackBytes, layer.Size-offset)
		if _, err := io.CopyBuffer(io.MultiWriter(f, hash), io.LimitReader(r, n), buf); err != nil {
			return err
		}
		_ = unix.SyncFileRange(int(f.Fd()), offset, n, unix.SYNC_FILE_RANGE_WRITE) // speeds up the final Sync
	}

	if got := oci.FromHash(layer.Digest.Algorithm(), hash); got != layer.Digest {
		return fmt.Errorf("the node sent a layer with digest %s instead of %s", got, layer.Digest)
	}
	return f.Sync()
}

// wait blocks until the file at d.path is complete.
func (d *download) wait(ctx context.Context) (p2pengineapi.Layer, error) {
	select {
	case <-d.done:
		return d.layer, d.err
	case <-ctx.Done():
		return p2pengineapi.Layer{}, context.Cause(ctx)
	}
}

// discard cancels the download and deletes its file, unless the file has been moved.
func (d *download) discard() {
	d.cancel(nil)
	<-d.done
	if d.path != "" {
		_ = os.Remove(d.path)
	}
	d.manager.mu.Lock()
	defer d.manager.mu.Unlock()
	delete(d.manager.all, d)
}

// openLayer requests a layer from the node and returns its metadata and contents. It fails if the node does not respond
// within responseTimeout. Reads from the returned body fail if no data arrives for stallTimeout.
func openLayer(ctx context.Context, node Node, q p2pengineapi.LayerQuery) (p2pengineapi.Layer, io.ReadCloser, error) {
	var meter progress.Meter
	meter.Record()
	ctx, watchdog := meter.Watch(ctx, responseTimeout, errNodeUnresponsive)

	layer, body, err := node.OpenLayer(ctx, q)
	if err != nil {
		defer watchdog.Stop()
		return layer, nil, cmp.Or(context.Cause(ctx), err)
	}

	watchdog.Pause()
	return layer, watchedBody{body, watchdog}, nil
}

type watchedBody struct {
	body     io.ReadCloser
	watchdog *progress.Watchdog
}

func (b watchedBody) Read(p []byte) (int, error) {
	b.watchdog.Restart(stallTimeout)
	defer b.watchdog.Pause()
	return b.body.Read(p)
}

func (b watchedBody) Close() error {
	defer b.watchdog.Stop()
	return b.body.Close()
}

package unpack

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/cenkalti/backoff/v5"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/faststart/erofs"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/lru"
	unpackpb "github.com/pullonce/pullonce/proto/unpack"
)

const (
	// recordKind is the store's record type for unpacking results. Change the value to invalidate old results after
	// fixing a bug in Convert.
	recordKind = "unpacked-1"
	// rejectionTTL is how long a server caches its rejection of a layer. Rejections expire because the size limit
	// depends on free space.
	rejectionTTL = time.Hour

	// maxFetches limits concurrent layer fetches. Layers are converted one at a time, so unpacking uses one core.
	maxFetches = 4
	// Fetches are retried because a server without credentials depends on the requesting host for access to a private
	// layer. That host may not have started its own download yet.
	maxFetchAttempts, fetchRetryDelay = 4, 3 * time.Second
	fetchTimeout                      = time.Hour
	convertTimeout                    = 30 * time.Minute
	// An unpacked layer may use at most 1/cacheShare of the cache.
	cacheShare = 4
)

// Values of the "result" metric label.
const (
	resultUnpacked = "unpacked"
	resultRefused  = "refused"
	resultFailed   = "failed"
)

// A worker unpacks the layers for which its server is responsible.
type worker struct {
	deps       Deps
	log        *slog.Logger
	results    *prometheus.CounterVec
	queue      chan source
	convertSem chan struct{} // allows one Convert call at a time
	// unreadable tracks the repositories that denied this server access, so that each is logged only once.
	unreadable *lru.Cache[oci.Repository, *source]

	mu     sync.Mutex
	queued map[oci.Digest]bool // includes layers that are being unpacked
}

func newWorker(deps Deps, log *slog.Logger) *worker {
	w := &worker{
		deps:       deps,
		log:        log,
		queue:      make(chan source, maxQueued),
		convertSem: make(chan struct{}, 1),
		queued:     map[oci.Digest]bool{},
		unreadable: lru.New[oci.Repository, *source](maxQueued, 0),
	}

	w.results = prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "p2pd_unpack_layers_total",
		Help: "Layers that this server has tried to unpack for fast start, by result (refused: " +
			"the layer is unsupported or exceeds a limit; failed: an error occurred and the layer will be retried).",
	}, []string{"result"})
	for _, result := range []string{resultUnpacked, resultRefused, resultFailed} {
		w.results.WithLabelValues(result)
	}

	deps.Metrics.MustRegister(w.results, prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "p2pd_unpack_queued_layers",
		Help: "Layers that are queued or being unpacked on this server.",
	}, func() float64 {
		w.mu.Lock()
		defer w.mu.Unlock()
		return float64(len(w.queued))
	}))

	return w
}

// lookUp returns the layer's status on this server. The reply has Known set if the layer is queued, rejected or
// unpacked here. It includes a digest only if the unpacked layer is still in the store.
func (w *worker) lookUp(layer oci.Digest) *unpackpb.FindReply {
	w.mu.Lock()
	// Check the queue before the stored result. Otherwise a layer that finishes unpacking between the two checks would
	// be missed.
	none := &unpackpb.FindReply{Known: w.queued[layer]}
	w.mu.Unlock()

	raw, _, err := w.deps.Store.Record(recordKind, layer.String())
	reply := &unpackpb.FindReply{}
	if err != nil || proto.Unmarshal(raw, reply) != nil {
		return none
	}

	reply.Known = true
	if reply.GetDigest() == "" { // the layer was rejected
		return reply
	}

	d, err := oci.ParseDigest(reply.GetDigest())
	if err == nil {
		_, err = w.deps.Store.Stat(d)
	}
	if err != nil { // the unpacked layer was evicted
		return none
	}
	return reply
}

// enqueue queues a layer for unpacking, unless it is already queued or the queue is full.
func (w *worker) enqueue(s source) {
	w.mu.Lock()
	defer w.mu.Unlock()

	if w.queued[s.digest] {
		return
	}

	select {
	case w.queue <- s:
		w.queued[s.digest] = true
	default:
	}
}

// run unpacks queued layers until ctx is done and all work has stopped.
func (w *worker) run(ctx context.Context) {
	var tasks sync.WaitGroup
	for range maxFetches {
		tasks.Go(func() {
			for {
				select {
				case <-ctx.Done():
					return
				case s := <-w.queue:
					w.process(ctx, s)
				}
			}
		})
	}
	tasks.Wait()
}

func (w *worker) process(ctx context.Context, s source) {
	defer func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.queued, s.digest)
	}()

	start := time.Now()
	name := slog.String("layer", s.digest.String())
	reply, err := w.unpack(ctx, s)
	if err == nil {
		err = w.record(s.digest, reply, time.Time{})
	}

	switch {
	case err == nil:
		w.results.WithLabelValues(resultUnpacked).Inc()
		w.log.Info("layer unpacked", name, slog.String("digest", reply.GetDigest()),
			slog.Int64("bytes", reply.GetSize()),
			slog.Duration("took", time.Since(start)))
	case ctx.Err() != nil:
	case errors.Is(err, ErrRejected):
		err = errors.Join(err, w.record(s.digest, &unpackpb.FindReply{}, time.Now().Add(rejectionTTL)))
		w.results.WithLabelValues(resultRefused).Inc()
		w.log.Info("layer not unpacked", name, slog.Any("error", err))
	case oci.IsRejection(err): // don't cache a denial: another host may supply credentials
		w.results.WithLabelValues(resultFailed).Inc()
		if first := w.unreadable.GetOrSet(s.repo, &s); first == &s {
			w.log.Info("fast start is unavailable for this private repository until a server has credentials for it",
				slog.String("repository", s.repo.String()), slog.Any("error", err))
		}
	default:
		w.results.WithLabelValues(resultFailed).Inc()
		w.log.Warn("layer not unpacked", name, slog.Any("error", err))
	}
}

func (w *worker) record(layer oci.Digest, reply *unpackpb.FindReply, expires time.Time) error {
	raw, err := proto.Marshal(reply)
	if err != nil {
		return err
	}
	return w.deps.Store.PutRecord(recordKind, layer.String(), raw, expires)
}

// unpack fetches a layer, converts it, and stores the result.
func (w *worker) unpack(ctx context.Context, s source) (*unpackpb.FindReply, error) {
	original, err := w.fetch(ctx, s)
	if err != nil {
		return nil, err
	}
	defer func() { _ = original.Close() }()

	select {
	case w.convertSem <- struct{}{}:
		defer func() { <-w.convertSem }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}

	ctx, cancel := context.WithTimeoutCause(ctx, convertTimeout,
		fmt.Errorf("%w: unpacking took longer than %v", ErrRejected, convertTimeout))
	defer cancel()

	image, err := w.newTempFile()
	if err != nil {
		return nil, err
	}
	defer func() { _ = image.Close() }()

	scratch, err := w.newTempFile()
	if err != nil {
		return nil, err
	}
	defer func() { _ = scratch.Close() }()

	// Verify the original layer's digest to detect disk corruption, because hosts cannot compare the unpacked layer
	// with the original.
	hash := s.digest.New()
	input := io.TeeReader(io.NewSectionReader(original.File(), 0, original.Size()), hash)
	layer, err := Convert(ctx, erofs.NewWriter(image, scratch, w.deps.Store.Capacity()/cacheShare), input,
		original.Size())
	if _, readErr := io.Copy(io.Discard, input); readErr != nil {
		return nil, readErr
	}
	if oci.FromHash(s.digest.Algorithm(), hash) != s.digest {
		return nil, errors.New("the layer is corrupt on this server's disk")
	}
	if err != nil {
		return nil, err
	}

	d, err := w.store(ctx, image, layer.Size)
	return &unpackpb.FindReply{
		Digest:       d.String(),
		Size:         layer.Size,
		DiffId:       layer.DiffID.String(),
		Whiteouts:    layer.Whiteouts,
		ImplicitDirs: layer.ImplicitDirs,
	}, err
}

// fetch downloads a layer into the store and opens it.
func (w *worker) fetch(ctx context.Context, s source) (*blobstore.Blob, error) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	return backoff.Retry(ctx, func() (*blobstore.Blob, error) {
		if err := w.deps.Fetch(ctx, s.repo, oci.Descriptor{Digest: s.digest, Size: s.size}); err != nil {
			return nil, err
		}
		return w.deps.Store.Open(s.digest)
	}, backoff.WithMaxTries(maxFetchAttempts), backoff.WithBackOff(backoff.NewConstantBackOff(fetchRetryDelay)))
}

// A tempFile is a temporary file that is already unlinked, so that a crash leaves nothing behind. Its Write method
// respects the cache's free space limit.
type tempFile struct {
	*os.File
	store *blobstore.Store
}

func (w *worker) newTempFile() (tempFile, error) {
	f, err := os.CreateTemp(w.deps.TempDir, "unpack-")
	if err != nil {
		return tempFile{}, err
	}
	if err := os.Remove(f.Name()); err != nil {
		_ = f.Close()
		return tempFile{}, err
	}
	return tempFile{f, w.deps.Store}, nil
}

func (f tempFile) Write(p []byte) (int, error) {
	if err := f.store.MakeRoom(int64(len(p))); err != nil {
		return 0, &fs.PathError{Op: "write", Path: f.Name(), Err: err}
	}
	return f.File.Write(p)
}

// store copies an unpacked layer into the cache, and returns its digest.
func (w *worker) store(ctx context.Context, image io.ReaderAt, size int64) (oci.Digest, error) {
	upload, err := w.deps.Store.StartPeerUpload(oci.SHA256, size)
	if err != nil {
		return oci.Digest{}, err
	}
	defer func() { _ = upload.Close() }()

	if _, err := upload.Append(ctx, io.NewSectionReader(image, 0, size)); err != nil {
		return oci.Digest{}, err
	}
	d := upload.Digest()
	if err := upload.Commit(ctx, d, blobstore.Origin{}); err != nil {
		return oci.Digest{}, err
	}

	w.deps.Announce(d)
	return d, nil
}

package noharm

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"regexp"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/sleep"
)

// An engineKind selects the retries, timeouts and fallback of a container engine.
type engineKind string

const (
	docker     engineKind = "docker" // with the classic image store
	containerd engineKind = "containerd"
	podman     engineKind = "podman"
)

const (
	registryURL = "https://registry-1.docker.io"
	// maxTries is how often an engine sends a request or starts a layer before it gives up.
	maxTries = 5
)

var (
	errCorrupt   = errors.New("the content does not match its digest")
	errTruncated = errors.New("the response was truncated")
)

// A statusError is a response with an unexpected status.
type statusError struct {
	status     int
	retryAfter time.Duration
}

func (e *statusError) Error() string { return fmt.Sprint("status ", e.status) }

// statusOf returns the status that caused err, or 0 if there was no response.
func statusOf(err error) int {
	if e, ok := errors.AsType[*statusError](err); ok {
		return e.status
	}
	return 0
}

// An engine simulates a container engine that pulls one image. No engine gives up on a body that stalls or trickles.
type engine struct {
	kind    engineKind
	client  *http.Client
	sources []string // base URLs: the mirror, if there is one, and then the registry
	image   *image
	blobs   []*download // the config, and then the layers
	tokens  sync.Map    // maps a source to its Authorization header
}

// A download is an engine's copy of a blob.
type download struct {
	blob
	offset    int
	isCorrupt bool
}

// Write compares the data with the blob's content, which is much cheaper than hashing it.
func (d *download) Write(p []byte) (int, error) {
	d.isCorrupt = d.isCorrupt || !bytes.HasPrefix(d.data[min(d.offset, len(d.data)):], p)
	d.offset += len(p)
	return len(p), nil
}

func (d *download) discard() { *d = download{blob: d.blob} }

func (d *download) isComplete() bool { return d.offset == len(d.data) && !d.isCorrupt }

func newEngine(kind engineKind, network hostnet.Network, trust *tls.Config, i *image, sources ...string) *engine {
	transport := &http.Transport{
		DialContext: func(ctx context.Context, protocol, address string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
			defer cancel()
			return network.Dial(ctx, protocol, address, nil)
		},
		TLSClientConfig:     trust,
		TLSHandshakeTimeout: 10 * time.Second,
		DisableCompression:  true,
		DisableKeepAlives:   kind != containerd,
	}
	if kind == containerd {
		transport.ResponseHeaderTimeout = 30 * time.Second
	}

	e := &engine{kind: kind, client: &http.Client{Transport: transport}, sources: sources, image: i}
	for _, b := range i.blobs {
		e.blobs = append(e.blobs, &download{blob: b})
	}
	return e
}

// pull makes one attempt to pull the image by the given tag or digest.
func (e *engine) pull(ctx context.Context, reference string) error {
	defer e.client.CloseIdleConnections()
	e.tokens.Clear()

	switch e.kind {
	case docker:
		return e.pullAsDocker(ctx, reference)
	case containerd:
		return e.pullAsContainerd(ctx, reference)
	default:
		return e.pullAsPodman(ctx, reference)
	}
}

// pullAsDocker repeats the whole pull at each source.
func (e *engine) pullAsDocker(ctx context.Context, reference string) error {
	return e.firstSource(func(source string) error {
		pinging, cancel := context.WithTimeout(ctx, 15*time.Second)
		defer cancel()
		if err := e.ping(pinging, source); err != nil && statusOf(err) == 0 {
			return err
		}

		resolved := e.image.Digest.String()
		if reference != resolved && e.manifest(ctx, source, http.MethodHead, reference) != nil {
			resolved = reference
		}
		if err := e.manifest(ctx, source, http.MethodGet, resolved); err != nil {
			return err
		}

		group, ctx := errgroup.WithContext(ctx)
		group.Go(func() error {
			return e.retryBlob(ctx, source, e.blobs[0], func(try int) time.Duration { return time.Second << try / 8 })
		})
		group.Go(func() error {
			return inParallel(ctx, 3, e.blobs[1:], func(ctx context.Context, d *download) error {
				return e.retryBlob(ctx, source, d, func(try int) time.Duration { return seconds(5 * try) })
			})
		})
		return group.Wait()
	})
}

// retryBlob downloads a blob as Docker does. Each attempt resumes the previous one, unless the range is not served.
func (e *engine) retryBlob(ctx context.Context, source string, d *download, pause func(try int) time.Duration) error {
	d.discard()
	for try := 1; ; try++ {
		isResumed := d.offset > 0
		err := e.blob(ctx, source, d)
		isRejected := statusOf(err)/100 == 4 && !isResumed
		if err == nil || isRejected || errors.Is(err, errCorrupt) || try == maxTries {
			return err
		}

		if statusOf(err) != 0 {
			d.discard()
		}
		if err := sleep.For(ctx, pause(try)); err != nil {
			return err
		}
	}
}

// pullAsContainerd falls back to the registry for each request, and keeps partial layers for the next pull.
func (e *engine) pullAsContainerd(ctx context.Context, reference string) error {
	err := e.firstSource(func(source string) error { return e.manifest(ctx, source, http.MethodHead, reference) })
	if err != nil {
		return err
	}
	err = e.firstSource(func(source string) error {
		return e.manifest(ctx, source, http.MethodGet, e.image.Digest.String())
	})
	if err != nil {
		return err
	}

	return inParallel(ctx, 3, e.blobs, func(ctx context.Context, d *download) error {
		for fruitless := 0; !d.isComplete(); {
			before := d.offset
			var err error
			for _, source := range e.sources {
				err = e.blob(ctx, source, d)
				if err == nil || errors.Is(err, errTruncated) || errors.Is(err, errCorrupt) {
					break
				}
			}

			if d.offset == before {
				fruitless++
			}
			if !errors.Is(err, errTruncated) || fruitless > 3 {
				return err
			}
		}
		return nil
	})
}

// pullAsPodman downloads all blobs from the source that served the manifest.
func (e *engine) pullAsPodman(ctx context.Context, reference string) error {
	var chosen string
	err := e.firstSource(func(source string) error {
		chosen = source
		if err := e.ping(ctx, source); err != nil {
			return err
		}
		return e.manifest(ctx, source, http.MethodGet, reference)
	})
	if err != nil {
		return err
	}

	fetch := func(ctx context.Context, d *download) error {
		for !d.isComplete() {
			before := d.offset
			if err := e.blob(ctx, chosen, d); err != nil && (!errors.Is(err, errTruncated) || d.offset-before < mib) {
				d.discard()
				return err
			}
		}
		return nil
	}
	if err := fetch(ctx, e.blobs[0]); err != nil {
		return err
	}
	return inParallel(ctx, 6, e.blobs[1:], fetch)
}

// firstSource calls try for each source until one succeeds.
func (e *engine) firstSource(try func(source string) error) error {
	var errs []error
	for _, source := range e.sources {
		err := try(source)
		if err == nil {
			return nil
		}
		errs = append(errs, fmt.Errorf("%s: %w", source, err))
	}
	return errors.Join(errs...)
}

// inParallel fetches the blobs in order, limit at a time, and stops at the first error.
func inParallel(ctx context.Context, limit int, blobs []*download, fetch func(context.Context, *download) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(limit)
	for _, d := range blobs {
		group.Go(func() error { return fetch(ctx, d) })
	}
	return group.Wait()
}

func (e *engine) ping(ctx context.Context, source string) error {
	resp, err := e.roundTrip(ctx, http.MethodGet, source+"/v2/", nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	if resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusUnauthorized {
		return &statusError{status: resp.StatusCode}
	}
	return nil
}

func (e *engine) manifest(ctx context.Context, source, method, reference string) error {
	resp, err := e.send(ctx, source, method, "manifests/"+reference, http.Header{"Accept": oci.ManifestTypes()})
	if err != nil {
		return fmt.Errorf("%s manifest: %w", method, err)
	}
	defer resp.Body.Close()

	raw, err := io.ReadAll(resp.Body)
	if err == nil && method == http.MethodGet && !bytes.Equal(raw, e.image.Raw) {
		return errCorrupt
	}
	return err
}

// blob requests the rest of a blob and reads the response.
func (e *engine) blob(ctx context.Context, source string, d *download) error {
	header := http.Header{}
	if d.offset > 0 {
		header.Set("Range", fmt.Sprintf("bytes=%d-", d.offset))
	}
	resp, err := e.send(ctx, source, http.MethodGet, "blobs/"+d.digest.String(), header)
	if err != nil {
		return fmt.Errorf("GET blob %.15s: %w", d.digest, err)
	}
	defer resp.Body.Close()

	if d.offset > 0 && resp.StatusCode == http.StatusOK {
		if e.kind != containerd { // only containerd skips the bytes that it already has
			return fmt.Errorf("resume blob %.15s: %w", d.digest, &statusError{status: resp.StatusCode})
		}
		d.discard()
	}

	if _, err := io.Copy(d, resp.Body); err != nil {
		return fmt.Errorf("read blob %.15s: %w: %w", d.digest, errTruncated, err)
	}
	if !d.isComplete() {
		d.discard()
		return errCorrupt
	}
	return nil
}

// send sends a request for the repository with the engine's retries. Any status but 200 and 206 is an error.
func (e *engine) send(ctx context.Context, source, method, path string, header http.Header) (*http.Response, error) {
	for try := 1; ; try++ {
		resp, err := e.sendWithToken(ctx, source, method, path, header)
		if err == nil {
			return resp, nil
		}

		pause, ok := e.retryDelay(source, err, try)
		if !ok || try == maxTries || sleep.For(ctx, pause) != nil {
			return nil, err
		}
	}
}

// retryDelay reports whether the engine repeats a request that failed with err, and how long it waits first.
func (e *engine) retryDelay(source string, err error, try int) (time.Duration, bool) {
	status := statusOf(err)
	isLimited := status == http.StatusTooManyRequests

	switch {
	case e.kind == podman && isLimited:
		limit, _ := errors.AsType[*statusError](err)
		return min(cmp.Or(limit.retryAfter, time.Second<<try), time.Minute), true
	case e.kind == containerd:
		netErr, ok := errors.AsType[net.Error](err)
		isTransient := status >= http.StatusInternalServerError || (ok && netErr.Timeout())
		return 0, isLimited || (isTransient && source == registryURL)
	}
	return 0, false
}

// sendWithToken sends a request, and repeats it with a new token after a challenge.
func (e *engine) sendWithToken(
	ctx context.Context, source, method, path string, header http.Header,
) (*http.Response, error) {
	target := source + "/v2/" + repo + "/" + path
	if token, ok := e.tokens.Load(source); ok {
		header.Set("Authorization", token.(string))
	}
	resp, err := e.roundTrip(ctx, method, target, header)
	if err != nil {
		return nil, err
	}

	realm := realmPattern.FindStringSubmatch(resp.Header.Get("WWW-Authenticate"))
	if resp.StatusCode != http.StatusUnauthorized || realm == nil {
		return checkStatus(resp, nil)
	}
	_ = resp.Body.Close()

	token, err := e.token(ctx, realm[1])
	if err != nil {
		return nil, fmt.Errorf("get token: %w", err)
	}
	e.tokens.Store(source, token)
	header.Set("Authorization", token)
	return checkStatus(e.roundTrip(ctx, method, target, header))
}

var realmPattern = regexp.MustCompile(`realm="([^"]+)"`)

func (e *engine) token(ctx context.Context, realm string) (string, error) {
	resp, err := checkStatus(e.roundTrip(ctx, http.MethodGet, realm+"?scope=repository:"+repo+":pull", nil))
	if err != nil {
		return "", err
	}
	defer resp.Body.Close()

	var reply struct{ Token string }
	err = json.NewDecoder(resp.Body).Decode(&reply)
	return "Bearer " + reply.Token, err
}

func (e *engine) roundTrip(ctx context.Context, method, target string, header http.Header) (*http.Response, error) {
	q, err := http.NewRequestWithContext(ctx, method, target, nil)
	if err != nil {
		return nil, err
	}
	if header != nil {
		q.Header = header.Clone()
	}
	return e.client.Do(q)
}

func checkStatus(resp *http.Response, err error) (*http.Response, error) {
	if err != nil || resp.StatusCode == http.StatusOK || resp.StatusCode == http.StatusPartialContent {
		return resp, err
	}

	_ = resp.Body.Close()
	retryAfter, _ := strconv.Atoi(resp.Header.Get("Retry-After"))
	return nil, &statusError{resp.StatusCode, seconds(retryAfter)}
}

package procfarm_test

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/procfarm"
	"github.com/pullonce/pullonce/test/testsize"
)

const repo = "library/app"

var programDir string

func TestMain(m *testing.M) {
	var err error
	if programDir, err = os.MkdirTemp("", "procfarm"); err != nil {
		_, _ = fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}

	code := m.Run()
	_ = os.RemoveAll(programDir)
	os.Exit(code)
}

// buildOnce returns a function that builds the named program on first use and returns the binary's path.
func buildOnce(name string) func(*testing.T) string {
	build := sync.OnceValues(func() (string, error) {
		return procfarm.BuildCommand(context.Background(), programDir, name)
	})

	return func(t *testing.T) string {
		t.Helper()
		path, err := build()
		if err != nil {
			t.Fatal(err)
		}
		return path
	}
}

var p2pd = buildOnce("p2pd")

// start starts an upstream registry that holds one blob, and a farm that mirrors it. The upstream sends rate bytes per
// second, or is unlimited if rate is 0. Tests that run in parallel must use different network numbers.
func start(t *testing.T, nodes, network int, size, rate int64) (*hub.Hub, *procfarm.Farm, oci.Digest) {
	t.Helper()
	h, err := hub.Start(hub.Config{Rate: rate})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = h.Close() })

	data := make([]byte, size)
	_, _ = rand.NewChaCha8([32]byte{byte(network)}).Read(data)
	d, err := h.PutBlob(repo, data)
	if err != nil {
		t.Fatal(err)
	}

	f := startFarm(t, procfarm.Config{Nodes: nodes, Upstream: h.URL(), Network: network})
	return h, f, oci.MustDigest(d.String())
}

// startFarm starts a farm and stops it during test cleanup. It overrides cfg.Program and cfg.Dir.
func startFarm(t *testing.T, cfg procfarm.Config) *procfarm.Farm {
	t.Helper()
	cfg.Program = p2pd(t)
	cfg.Dir = t.TempDir()
	f, err := procfarm.Start(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}

	t.Cleanup(func() {
		if err := f.Close(); err != nil {
			t.Error(err)
		}
		for _, n := range f.Nodes {
			if text, err := os.ReadFile(n.Log); err == nil && t.Failed() {
				t.Logf("log output from node %s:\n%s", n.Name, text)
			}
		}
	})
	return f
}

// pullTimeout limits each pull, so that a pull that hangs after a node failure fails the test. It is generous because
// a pull that normally takes seconds can take a minute on a busy machine.
const pullTimeout = 3 * time.Minute

// pull downloads a blob through n. It returns an error if the blob is corrupt or truncated, or if pullTimeout expires.
func pull(ctx context.Context, n *procfarm.Node, d oci.Digest) error {
	return pullTo(ctx, n, d, io.Discard)
}

// pullTo is like pull, and also writes the blob to w as it arrives.
func pullTo(ctx context.Context, n *procfarm.Node, d oci.Digest, w io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, n.Registry+"/v2/"+repo+"/blobs/"+d.String(), nil)
	if err != nil {
		return err
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer func() { _ = resp.Body.Close() }()

	sum := sha256.New()
	size, err := io.Copy(io.MultiWriter(sum, w), resp.Body)
	got := fmt.Sprintf("sha256:%x", sum.Sum(nil))
	if err != nil || resp.StatusCode != http.StatusOK || got != d.String() {
		return fmt.Errorf("pull through %s: status %s, %d bytes, digest %s, error %w; want status 200 and digest %s",
			n.Name, resp.Status, size, got, err, d)
	}
	return nil
}

func pullEverywhere(t *testing.T, f *procfarm.Farm, d oci.Digest) {
	t.Helper()
	for _, n := range f.Nodes {
		if err := pull(t.Context(), n, d); err != nil {
			t.Error(err)
		}
	}
}

// The upstream must send each byte of a blob only once, even if the downloading node is killed during a pull and all
// nodes are later killed together (P1, P3, P9). Unlike the other tests in this package, this one needs no build tag.
func TestKillingNodesCausesNoRepeatedDownloads(t *testing.T) {
	testsize.SkipIfShort(t)

	const size = 16 << 20
	h, f, d := start(t, 3, 24, size, 0)
	checkFetchedOnce := func(when string) {
		t.Helper()
		if got := h.Stats().BlobBytes; got != size {
			t.Fatalf("%s: upstream sent %d bytes; want %d", when, got, size)
		}
	}

	h.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.HangAt, At: size / 2, Count: 1})
	owner := killOwnerDuringPulls(t, f, d, size/2)
	checkFetchedOnce("after killing the blob's owner")

	restart(t, f, owner)
	pullEverywhere(t, f, d)
	checkFetchedOnce("after restarting the blob's owner")

	awaitStored(t, f, d)
	restart(t, f, f.Nodes...)
	pullEverywhere(t, f, d)
	checkFetchedOnce("after restarting all nodes")
}

// A byteCounter counts the bytes that are written to it.
type byteCounter struct{ atomic.Int64 }

func (c *byteCounter) Write(p []byte) (int, error) {
	c.Add(int64(len(p)))
	return len(p), nil
}

// killOwnerDuringPulls pulls a blob through every node and kills the blob's owner once each client has received
// minBytes bytes. It checks that the pulls through the other nodes succeed, and returns the owner.
func killOwnerDuringPulls(t *testing.T, f *procfarm.Farm, d oci.Digest, minBytes int64) (owner *procfarm.Node) {
	t.Helper()
	received := make([]byteCounter, len(f.Nodes))
	errs := make([]error, len(f.Nodes))
	var pulls sync.WaitGroup
	for i, n := range f.Nodes {
		pulls.Go(func() { errs[i] = pullTo(t.Context(), n, d, &received[i]) })
	}

	err := f.Await(t.Context(), func(ctx context.Context) (err error) {
		for i, n := range f.Nodes {
			if got := received[i].Load(); got < minBytes {
				return fmt.Errorf("client of node %s received %d bytes; want at least %d", n.Name, got, minBytes)
			}
		}
		if owner, _, err = f.MostUpstreamBytes(ctx); err == nil && owner == nil {
			return errors.New("no node has reported an upstream download yet")
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	owner.Kill()
	pulls.Wait()
	for i, n := range f.Nodes {
		if n != owner && errs[i] != nil {
			t.Fatal(errs[i])
		}
	}
	return owner
}

// awaitStored waits until every node has stored the blob on disk, which can happen after the client's pull completes.
func awaitStored(t *testing.T, f *procfarm.Farm, d oci.Digest) {
	t.Helper()
	for _, n := range f.Nodes {
		err := f.Await(t.Context(), func(context.Context) error {
			_, err := os.Stat(filepath.Join(n.Dir, "blobs", d.Algorithm(), d.Hex()[:2], d.Hex()))
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}

// restart kills the nodes, starts them again, and waits until the farm has settled.
func restart(t *testing.T, f *procfarm.Farm, nodes ...*procfarm.Node) {
	t.Helper()
	for _, n := range nodes {
		n.Kill()
	}
	for _, n := range nodes {
		if err := n.Start(); err != nil {
			t.Fatal(err)
		}
	}

	if err := f.Settle(t.Context()); err != nil {
		t.Fatal(err)
	}
}

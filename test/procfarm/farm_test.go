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

// buildOnce returns a function that returns the path of a program, and builds the program at its first call.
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

// start starts an upstream with one blob, which it sends at rate bytes a second (0: no limit), and a farm that mirrors
// it. network must differ between tests that run at the same time.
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

// startFarm starts a farm, which stops when the test ends. It sets the program and the directory in cfg.
func startFarm(t *testing.T, cfg procfarm.Config) *procfarm.Farm {
	t.Helper()
	cfg.Program, cfg.Dir = p2pd(t), t.TempDir()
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
				t.Logf("log of %s:\n%s", n.Name, text)
			}
		}
	})
	return f
}

// pullTimeout bounds each pull, so that a pull that hangs after the loss of a node fails the test. Only a broken farm
// reaches it: a busy machine may need a minute for what takes seconds elsewhere.
const pullTimeout = 3 * time.Minute

// pull reads the blob through a node. It returns an error when the content is wrong or incomplete, and after
// pullTimeout.
func pull(ctx context.Context, n *procfarm.Node, d oci.Digest) error {
	return pullTo(ctx, n, d, io.Discard)
}

// pullTo is like pull, and also writes the blob to w as it arrives.
func pullTo(ctx context.Context, n *procfarm.Node, d oci.Digest, w io.Writer) error {
	ctx, cancel := context.WithTimeout(ctx, pullTimeout)
	defer cancel()
	q, err := http.NewRequestWithContext(ctx, http.MethodGet, n.Registry+"/v2/"+repo+"/blobs/"+d.String(), nil)
	if err != nil {
		return err
	}
	r, err := http.DefaultClient.Do(q)
	if err != nil {
		return err
	}
	defer func() { _ = r.Body.Close() }()
	sum := sha256.New()
	size, err := io.Copy(io.MultiWriter(sum, w), r.Body)
	if got := fmt.Sprintf("sha256:%x", sum.Sum(nil)); err != nil || r.StatusCode != http.StatusOK || got != d.String() {
		return fmt.Errorf("pull through %s: %s, %d bytes, %s, %w", n.Name, r.Status, size, got, err)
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

// This is the only farm of processes that go test ./... starts; the others are system tests. It loses the owner in
// the middle of a pull, and then all nodes at once. Each byte must still come from the upstream once (P1, P3, P9).
func TestAFarmOfProcessesSurvivesKills(t *testing.T) {
	testsize.SkipIfShort(t)
	const size = 16 << 20
	h, f, d := start(t, 3, 24, size, 0)
	checkFetchedOnce := func(when string) {
		t.Helper()
		if got := h.Stats().BlobBytes; got != size {
			t.Fatalf("%s, the upstream has sent %d bytes; want %d", when, got, size)
		}
	}

	h.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Do: hub.HangAt, At: size / 2, Count: 1})
	owner := killOwnerDuringPulls(t, f, d, size/2)
	checkFetchedOnce("after the loss of the owner")

	restart(t, f, owner)
	pullEverywhere(t, f, d)
	checkFetchedOnce("after the owner's restart")

	awaitStored(t, f, d)
	restart(t, f, f.Nodes...)
	pullEverywhere(t, f, d)
	checkFetchedOnce("after a restart of all nodes")
}

// A byteCounter counts the bytes that are written to it.
type byteCounter struct{ atomic.Int64 }

func (c *byteCounter) Write(p []byte) (int, error) {
	c.Add(int64(len(p)))
	return len(p), nil
}

// killOwnerDuringPulls pulls the blob through all nodes, and kills its owner when each client has received at bytes.
// The other pulls must succeed. It returns the owner.
func killOwnerDuringPulls(t *testing.T, f *procfarm.Farm, d oci.Digest, at int64) (owner *procfarm.Node) {
	t.Helper()
	received, errs := make([]byteCounter, len(f.Nodes)), make([]error, len(f.Nodes))
	var pulls sync.WaitGroup
	for i, n := range f.Nodes {
		pulls.Go(func() { errs[i] = pullTo(t.Context(), n, d, &received[i]) })
	}
	err := f.Await(t.Context(), func(ctx context.Context) (err error) {
		for i, n := range f.Nodes {
			if got := received[i].Load(); got < at {
				return fmt.Errorf("the client of %s has %d bytes; want %d", n.Name, got, at)
			}
		}
		if owner, _, err = f.MostUpstreamBytes(ctx); err == nil && owner == nil {
			return errors.New("no node has counted bytes from the upstream")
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

// awaitStored waits until the blob is on the disk of every node. A client gets its last byte before that.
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

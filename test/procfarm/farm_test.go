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
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/procfarm"
)

const repo = "library/app"

var program, p2pctl string // paths of p2pd and p2pctl

func TestMain(m *testing.M) {
	dir, err := os.MkdirTemp("", "procfarm")
	if err == nil {
		program, err = procfarm.Build(context.Background(), dir)
	}
	if err == nil {
		p2pctl = filepath.Join(dir, "p2pctl")
		build := exec.Command("go", "build", "-o", p2pctl, "github.com/pullonce/pullonce/cmd/p2pctl")
		build.Stderr = os.Stderr
		err = build.Run()
	}
	if err != nil {
		_, _ = fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	code := m.Run()
	_ = os.RemoveAll(dir)
	os.Exit(code)
}

// start starts an upstream with one blob, which it sends at rate bytes a second (0: no limit), and a farm that mirrors it.
// network must differ between tests that run at the same time.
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
	cfg.Program, cfg.Dir = program, t.TempDir()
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

// pullTimeout bounds each pull, so that a pull that hangs after the loss of a node fails the test. Only a broken farm reaches it: a
// busy machine may need a minute for what takes seconds elsewhere.
const pullTimeout = 3 * time.Minute

// pull reads the blob through a node. It returns an error when the content is wrong or incomplete, and after
// pullTimeout.
func pull(ctx context.Context, n *procfarm.Node, d oci.Digest) error {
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
	size, err := io.Copy(sum, r.Body)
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

// half waits until the farm has read half of the blob from the upstream, and returns the node that reads it.
func half(t *testing.T, f *procfarm.Farm, size int64) (owner *procfarm.Node) {
	t.Helper()
	err := f.Await(t.Context(), func(ctx context.Context) (err error) {
		var read int64
		if owner, read, err = f.MostUpstreamBytes(ctx); err == nil && read < size/2 {
			err = errors.New("less than half of the blob has come from the upstream")
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return owner
}

// checkOthersReadHalf fails the test when all nodes but a paused one have read more than 55% of a blob from the upstream. The upstream's
// own count cannot show that: the kernel goes on receiving for the paused node, up to 32 MiB with the defaults of recent Linux.
func checkOthersReadHalf(t *testing.T, f *procfarm.Farm, paused *procfarm.Node, size int64) {
	t.Helper()
	var read int64
	for _, n := range f.Nodes {
		if n != paused {
			s, err := n.Status(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			read += s.Upstream.BytesReceived
		}
	}
	if most := size/2 + size/20; read > most {
		t.Errorf("the other nodes read %d bytes of a blob of %d from the upstream; want at most %d", read, size, most)
	}
}

// TestASuccessorFetchesOnlyWhatNoLiveNodeHas has five nodes pull a blob at once, and loses one of them when half of the blob has come from
// the upstream. All other pulls must succeed, and no byte that a live node has may come from the upstream again (P1, P3).
func TestASuccessorFetchesOnlyWhatNoLiveNodeHas(t *testing.T) {
	const size, rate = 48 << 20, 8 << 20
	for name, c := range map[string]struct {
		network   int
		signal    syscall.Signal
		owner     bool // the node that reads the upstream is lost
		mostBytes int64
	}{
		"owner killed": {11, syscall.SIGKILL, true, size + size/20},
		"owner paused": {12, syscall.SIGSTOP, true, 0}, // see checkOthersReadHalf
		"peer killed":  {21, syscall.SIGKILL, false, size},
		"peer paused":  {22, syscall.SIGSTOP, false, size},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h, f, d := start(t, 5, c.network, size, rate)
			pulls := map[*procfarm.Node]chan error{}
			for _, n := range f.Nodes {
				result := make(chan error, 1)
				pulls[n] = result
				go func() { result <- pull(t.Context(), n, d) }()
			}
			owner := half(t, f, size)
			victim := owner
			if !c.owner {
				victim = f.Nodes[0]
				if victim == owner {
					victim = f.Nodes[1]
				}
			}
			victim.Signal(c.signal)
			for n, result := range pulls {
				if n == victim {
					continue
				}
				if err := <-result; err != nil {
					t.Error(err)
				}
			}
			victim.Kill()
			<-pulls[victim]
			if c.owner && c.signal == syscall.SIGSTOP {
				checkOthersReadHalf(t, f, owner, size)
			} else if got := h.Stats().BlobBytes; got < size || got > c.mostBytes {
				t.Errorf("the upstream sent %d bytes of a blob of %d; want at most %d", got, size, c.mostBytes)
			}
		})
	}
}

// TestAnOwnerThatWasPausedReadsOnlyWhatNobodyHas pauses the node that reads the upstream, as when a virtual machine is moved. All
// other nodes finish their pulls meanwhile. When the node continues, it must get the rest from them (P1).
func TestAnOwnerThatWasPausedReadsOnlyWhatNobodyHas(t *testing.T) {
	t.Parallel()
	const size, rate = 64 << 20, 8 << 20
	const buffered = 12 << 20 // what the upstream may still send on the old connection
	h, f, d := start(t, 3, 25, size, rate)
	pulls := map[*procfarm.Node]chan error{}
	for _, n := range f.Nodes {
		result := make(chan error, 1)
		pulls[n] = result
		go func() { result <- pull(t.Context(), n, d) }()
	}
	owner := half(t, f, size)
	owner.Signal(syscall.SIGSTOP)
	for n, result := range pulls {
		if n != owner {
			if err := <-result; err != nil {
				t.Error(err)
			}
		}
	}
	checkOthersReadHalf(t, f, owner, size)
	before := h.Stats().BlobBytes
	owner.Signal(syscall.SIGCONT)
	if err := <-pulls[owner]; err != nil {
		t.Error(err)
	}
	if got := h.Stats().BlobBytes - before; got > size/20+buffered {
		t.Errorf("the upstream sent %d more bytes after the pause; want the rest from other nodes", got)
	}
}

func TestAKilledNodeGoesOnFromWhatItHadChecked(t *testing.T) {
	t.Parallel()
	const size, rate = 36 << 20, 8 << 20
	h, f, d := start(t, 1, 23, size, rate)
	n := f.Nodes[0]
	first := make(chan error, 1)
	go func() { first <- pull(t.Context(), n, d) }()
	half(t, f, size)
	n.Kill()
	if err := <-first; err == nil {
		t.Error("the pull through the killed node succeeded; want it cut off")
	}
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	if err := f.Settle(t.Context()); err != nil {
		t.Fatal(err)
	}
	pullEverywhere(t, f, d)
	// A crash loses the pieces of the last second, and the bytes on their way.
	if got := h.Stats().BlobBytes; got > size+2*rate {
		t.Errorf("the upstream sent %d bytes of a blob of %d; want the checked pieces kept over the crash", got, size)
	}
}

func TestAKilledFarmServesItsCacheAfterARestart(t *testing.T) {
	t.Parallel()
	const size = 8 << 20
	h, f, d := start(t, 3, 24, size, 0)
	pullEverywhere(t, f, d)
	for _, n := range f.Nodes {
		err := f.Await(t.Context(), func(context.Context) error { // a client gets its last byte before the blob is durable
			_, err := os.Stat(filepath.Join(n.Dir, "blobs", d.Algorithm(), d.Hex()[:2], d.Hex()))
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	for _, n := range f.Nodes {
		n.Kill()
	}
	for _, n := range f.Nodes {
		if err := n.Start(); err != nil {
			t.Fatal(err)
		}
	}
	if err := f.Settle(t.Context()); err != nil {
		t.Fatal(err)
	}
	pullEverywhere(t, f, d)
	if got := h.Stats().BlobBytes; got != size {
		t.Errorf("the upstream sent %d bytes; want %d, before the restart only", got, size)
	}
}

//go:build system

package e2e

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

const (
	// durableCopies is how many copies the farm promises. It can lose one node less at the same time.
	durableCopies = 3
	// The nodes are killed in rounds of about 5 seconds, all of them in every sixth round. There are more rounds until
	// enough pushes succeeded. These numbers are for one cycle.
	blackoutEvery  = 6
	durablePushes  = 10
	durableTimeout = 15 * time.Minute
)

// TestWhatWasAcknowledgedSurvivesKills pushes images while nodes are killed at random (P5). In most rounds it kills
// fewer nodes than there are copies, and in some rounds all. In the end, each image whose push was answered 201 must
// have its tag, and all its blobs and manifests on as many nodes as promised, and dockerd must be able to pull it.
func TestWhatWasAcknowledgedSurvivesKills(t *testing.T) {
	systemtest.OnlyLong(t, "test/randomday pushes while hosts crash")
	t.Parallel()
	w := newWorldFor(t, durableTimeout, "dockerd", "docker")
	hosts := w.hosts(t, "h", 5)
	k := &killedFarm{world: w, hosts: hosts, nodes: w.nodes(t, hosts, "")}
	hasCatalog(t, k.nodes...)

	ctx, stop := context.WithCancel(w.ctx)
	defer stop()
	var pushers errgroup.Group
	var done acknowledged
	for i := range 4 {
		pushers.Go(func() error { return k.pushOn(ctx, i, &done) })
	}
	kills, err := k.killNodes(&done)
	stop()
	if err := errors.Join(err, pushers.Wait()); err != nil {
		t.Fatal(err)
	}
	systemtest.Notef(t, "%d pushes were acknowledged and %d failed, during %d kills",
		len(done.pushes), done.failed, kills)

	if err := netfarm.WaitFarm(w.ctx, k.nodes...); err != nil {
		t.Fatal(err)
	}
	hasCatalog(t, k.nodes...)
	k.awaitCopies(t, done.pushes)
	for _, p := range done.pushes {
		k.check(t, p)
	}
	w.pullAll(t, hosts[0], done.pushes)
}

// A killing is a farm whose nodes are killed and started again.
type killedFarm struct {
	*world
	hosts []*netfarm.Host
	nodes []*netfarm.Node
}

// A pushed is an image whose push was answered 201.
type pushed struct {
	name  string // below farm.internal
	image *images.Image
}

// acknowledged are the results of all pushes.
type acknowledged struct {
	mu     sync.Mutex
	pushes []pushed
	failed int
}

func (a *acknowledged) count() int {
	a.mu.Lock()
	defer a.mu.Unlock()
	return len(a.pushes)
}

// pushOn pushes images to random nodes until ctx is done. It fails only when it cannot make an image.
func (k *killedFarm) pushOn(ctx context.Context, pusher int, done *acknowledged) error {
	random := rand.New(rand.NewPCG(uint64(pusher), 5))
	for n := 0; ctx.Err() == nil; n++ {
		sizes := []int64{2048 + random.Int64N(3*mib), 2048 + random.Int64N(64<<10)}
		image, err := images.Build(k.ctx, filepath.Join(k.farm.Dir(), "images"), images.Spec{
			Docker:      n%2 == 0,
			Compression: images.Gzip,
			Layers:      images.RandomLayers(uint64(1000*pusher+n+7000), sizes...),
		})
		if err != nil {
			return err
		}
		p := pushed{fmt.Sprintf("team%d/app%d:v%d", pusher, n%7, n), image}
		err = k.push(ctx, k.hosts[random.IntN(len(k.hosts))], p)
		done.mu.Lock()
		if err == nil {
			done.pushes = append(done.pushes, p)
		} else {
			done.failed++
		}
		done.mu.Unlock()
		select {
		case <-time.After(time.Duration(random.IntN(int(5 * time.Second)))):
		case <-ctx.Done():
		}
	}
	return nil
}

// push pushes an image without retries. It fails unless all requests are answered as for a successful push.
func (k *killedFarm) push(ctx context.Context, h *netfarm.Host, p pushed) error {
	ctx, cancel := context.WithTimeout(ctx, 20*time.Second)
	defer cancel()
	repo, tag, _ := strings.Cut(p.name, ":")
	base := "http://127.0.0.1:5000/v2/farm.internal/" + repo
	for _, b := range p.image.Blobs() {
		started, err := k.do(ctx, h, http.MethodPost, base+"/blobs/uploads/", "", nil, http.StatusAccepted)
		if err != nil {
			return err
		}
		data, err := os.ReadFile(b.Path)
		if err != nil {
			return err
		}
		at := "http://127.0.0.1:5000" + started.Get("Location") + "?digest=" + b.Digest.String()
		if _, err := k.do(ctx, h, http.MethodPut, at, "application/octet-stream", data,
			http.StatusCreated); err != nil {
			return err
		}
	}
	_, err := k.do(ctx, h, http.MethodPut, base+"/manifests/"+tag, p.image.MediaType, p.image.Raw, http.StatusCreated)
	return err
}

// do sends a request from a host and returns the response's header. It fails unless the status is want.
func (k *killedFarm) do(
	ctx context.Context, h *netfarm.Host, method, url, mediaType string, body []byte, want int,
) (http.Header, error) {
	r, err := http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if mediaType != "" {
		r.Header.Set("Content-Type", mediaType)
	}
	answer, err := h.Client().Do(r)
	if err != nil {
		return nil, err
	}
	defer func() { _ = answer.Body.Close() }()
	if answer.StatusCode != want {
		text, _ := io.ReadAll(io.LimitReader(answer.Body, 1000))
		return nil, fmt.Errorf("%s %s: %s: %s", method, url, answer.Status, text)
	}
	return answer.Header, nil
}

// killNodes kills random nodes and starts them again, until there were enough rounds and pushes. It returns the number
// of kills.
func (k *killedFarm) killNodes(done *acknowledged) (kills int, err error) {
	random := rand.New(rand.NewPCG(99, 99))
	cycles := testsize.Pick(1, 3)
	for round := 1; round <= cycles*blackoutEvery || done.count() < cycles*durablePushes; round++ {
		victims := random.Perm(len(k.nodes))
		if round%blackoutEvery != 0 {
			victims = victims[:1+random.IntN(durableCopies-1)]
		}
		kills += len(victims)
		if err := k.kill(victims, time.Duration(random.IntN(int(4*time.Second)))); err != nil {
			return kills, err
		}
		select {
		case <-time.After(time.Duration(random.IntN(int(6 * time.Second)))):
		case <-k.ctx.Done():
			return kills, k.ctx.Err()
		}
	}
	return kills, nil
}

// kill kills some nodes at the same time, waits for down, and starts them again.
func (k *killedFarm) kill(victims []int, down time.Duration) error {
	var group sync.WaitGroup
	for _, i := range victims {
		group.Go(k.nodes[i].Kill)
	}
	group.Wait()
	time.Sleep(down)
	var starts errgroup.Group
	for _, i := range victims {
		starts.Go(func() (err error) {
			k.nodes[i], err = k.startNode(k.hosts[i], k.hosts, "")
			return err
		})
	}
	return starts.Wait()
}

// awaitCopies waits until all nodes report that no copy is missing, and the disks have all copies of the pushes. A node
// that has just started reports nothing missing before its first comparison.
func (k *killedFarm) awaitCopies(t *testing.T, pushes []pushed) {
	t.Helper()
	err := process.Poll(systemtest.Context(t, pullTime), func(ctx context.Context) error {
		status, err := k.nodes[0].Status(ctx)
		if err != nil {
			return err
		}
		for _, m := range status.Members {
			if m.Node == nil || m.Node.Hosted == nil ||
				m.Node.Hosted.UnderreplicatedBlobs > 0 || m.Node.Hosted.Repairing > 0 {
				return errors.New("copies are missing")
			}
		}
		for _, p := range pushes {
			if err := k.checkCopies(t, p); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Error(err)
	}
}

// check fails the test unless the image's tag resolves.
func (k *killedFarm) check(t *testing.T, p pushed) {
	t.Helper()
	repo, tag, _ := strings.Cut(p.name, ":")
	h := k.hosts[rand.IntN(len(k.hosts))]
	header, err := k.do(k.ctx, h, http.MethodHead, "http://127.0.0.1:5000/v2/farm.internal/"+repo+"/manifests/"+tag, "",
		nil, http.StatusOK)
	if err != nil {
		t.Errorf("acknowledged tag: %v", err)
	} else if got := header.Get("Docker-Content-Digest"); got != p.image.Digest.String() {
		t.Errorf("tag %s is %s; want %s", p.name, got, p.image.Digest)
	}
}

// checkCopies returns an error when a blob or the manifest of the image has too few copies on disk.
func (k *killedFarm) checkCopies(t *testing.T, p pushed) error {
	t.Helper()
	digests := []string{p.image.Digest.String()}
	for _, b := range p.image.Blobs() {
		digests = append(digests, b.Digest.String())
	}
	for _, d := range digests {
		if n := k.copies(t, d); n < durableCopies {
			return fmt.Errorf("%s of %s has %d copies; want %d", d, p.name, n, durableCopies)
		}
	}
	return nil
}

// copies returns how many nodes have the blob on disk. It fails the test when a copy has wrong bytes.
func (k *killedFarm) copies(t *testing.T, digest string) int {
	t.Helper()
	algorithm, name, _ := strings.Cut(digest, ":")
	n := 0
	for _, h := range k.hosts {
		data, err := os.ReadFile(filepath.Join(h.Dir(), "p2pd", "blobs", algorithm, name[:2], name))
		if err != nil {
			continue
		}
		if sum := sha256.Sum256(data); hex.EncodeToString(sum[:]) != name {
			t.Errorf("%s on %s has other bytes", digest, h.Name())
			continue
		}
		n++
	}
	return n
}

// pullAll pulls all images with dockerd.
func (w *world) pullAll(t *testing.T, h *netfarm.Host, pushes []pushed) {
	t.Helper()
	docker, err := h.StartDockerd(w.ctx, dockerMirror)
	if err != nil {
		t.Fatal(err)
	}
	var group errgroup.Group
	group.SetLimit(4)
	for _, p := range pushes {
		group.Go(func() error {
			name := atNode + "/" + p.name
			ctx, cancel := context.WithTimeout(w.ctx, pullTime)
			defer cancel()
			if err := docker.Pull(ctx, name); err != nil {
				t.Error(fmt.Errorf("dockerd pulls %s: %w", p.name, err))
				return nil
			}
			if err := wants(p.image.Config.Digest.Hex())(docker.ImageID(ctx, name)); err != nil {
				t.Errorf("%s: %v", p.name, err)
			}
			return nil
		})
	}
	_ = group.Wait()
}

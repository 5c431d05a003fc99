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
	// durableCopies is the guaranteed number of replicas. The farm tolerates losing durableCopies-1 nodes at a time.
	durableCopies = 3
	// The test kills nodes in rounds of about 5 seconds. One round in blackoutEvery is a blackout, which kills all
	// nodes. The test continues until at least durablePushes pushes per planned blackout have succeeded.
	blackoutEvery  = 6
	durablePushes  = 10
	durableTimeout = 15 * time.Minute
)

// An image whose push returned 201 must remain tagged, fully replicated and pullable after node crashes (P5). The test
// pushes images while it repeatedly kills one or two random nodes, and occasionally all nodes.
func TestAcknowledgedPushesSurviveCrashes(t *testing.T) {
	systemtest.OnlyLong(t, "test/randomday covers pushes during host crashes")
	t.Parallel()
	w := newWorldWithTimeout(t, durableTimeout, "dockerd", "docker")
	hosts := w.hosts(t, "h", 5)
	k := &killedFarm{world: w, hosts: hosts, nodes: w.nodes(t, hosts, "")}
	awaitCatalog(t, k.nodes...)

	ctx, stop := context.WithCancel(w.ctx)
	defer stop()
	var pushers errgroup.Group
	var done pushResults
	for i := range 4 {
		pushers.Go(func() error { return k.pushLoop(ctx, i, &done) })
	}

	kills, err := k.killNodes(&done)
	stop()
	if err := errors.Join(err, pushers.Wait()); err != nil {
		t.Fatal(err)
	}
	systemtest.Notef(t, "%d pushes succeeded and %d failed; nodes were killed %d times",
		len(done.pushes), done.failed, kills)

	if err := netfarm.WaitFarm(w.ctx, k.nodes...); err != nil {
		t.Fatal(err)
	}
	awaitCatalog(t, k.nodes...)
	k.awaitCopies(t, done.pushes)

	for _, p := range done.pushes {
		k.checkTag(t, p)
	}
	w.pullAll(t, hosts[0], done.pushes)
}

// A killedFarm is a farm whose nodes are repeatedly killed and restarted.
type killedFarm struct {
	*world
	hosts []*netfarm.Host
	nodes []*netfarm.Node
}

// A pushedImage is an image that was pushed to the farm.
type pushedImage struct {
	name  string // repository and tag, without the farm.internal prefix
	image *images.Image
}

// pushResults records the successful pushes and counts the failures.
type pushResults struct {
	mu     sync.Mutex
	pushes []pushedImage
	failed int
}

func (r *pushResults) count() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return len(r.pushes)
}

// pushLoop pushes images to random nodes until ctx is done. It returns an error only if it cannot build an image.
func (k *killedFarm) pushLoop(ctx context.Context, pusher int, done *pushResults) error {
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

		p := pushedImage{fmt.Sprintf("team%d/app%d:v%d", pusher, n%7, n), image}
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

// push pushes an image without retries. It returns an error if any response has an unexpected status.
func (k *killedFarm) push(ctx context.Context, h *netfarm.Host, p pushedImage) error {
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
		uploadURL := "http://127.0.0.1:5000" + started.Get("Location") + "?digest=" + b.Digest.String()
		_, err = k.do(ctx, h, http.MethodPut, uploadURL, "application/octet-stream", data, http.StatusCreated)
		if err != nil {
			return err
		}
	}

	_, err := k.do(ctx, h, http.MethodPut, base+"/manifests/"+tag, p.image.MediaType, p.image.Raw, http.StatusCreated)
	return err
}

// do sends a request from h and returns the response header. It returns an error if the status code is not want.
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

	resp, err := h.Client().Do(r)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }()

	if resp.StatusCode != want {
		text, _ := io.ReadAll(io.LimitReader(resp.Body, 1000))
		return nil, fmt.Errorf("%s %s = %s: %s; want status %d", method, url, resp.Status, text, want)
	}
	return resp.Header, nil
}

// killNodes kills and restarts random nodes until the required numbers of rounds and successful pushes are reached. It
// returns the total number of kills.
func (k *killedFarm) killNodes(done *pushResults) (kills int, err error) {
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

// kill kills the given nodes concurrently and restarts them after downtime.
func (k *killedFarm) kill(victims []int, downtime time.Duration) error {
	var group sync.WaitGroup
	for _, i := range victims {
		group.Go(k.nodes[i].Kill)
	}
	group.Wait()
	time.Sleep(downtime)

	var starts errgroup.Group
	for _, i := range victims {
		starts.Go(func() (err error) {
			k.nodes[i], err = k.startNode(k.hosts[i], k.hosts, "")
			return err
		})
	}
	return starts.Wait()
}

// awaitCopies waits until no node reports missing replicas and all pushed images are fully replicated on disk. The
// status alone is not enough, because a restarted node reports no missing replicas until it has checked for them.
func (k *killedFarm) awaitCopies(t *testing.T, pushes []pushedImage) {
	t.Helper()
	err := process.Poll(systemtest.Context(t, pullTime), func(ctx context.Context) error {
		status, err := k.nodes[0].Status(ctx)
		if err != nil {
			return err
		}

		for _, m := range status.Members {
			if m.Node == nil || m.Node.Hosted == nil ||
				m.Node.Hosted.UnderreplicatedBlobs > 0 || m.Node.Hosted.Repairing > 0 {
				return errors.New("a member does not yet report full replication")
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

// checkTag checks that the pushed tag resolves to the image's digest on a random host.
func (k *killedFarm) checkTag(t *testing.T, p pushedImage) {
	t.Helper()
	repo, tag, _ := strings.Cut(p.name, ":")
	h := k.hosts[rand.IntN(len(k.hosts))]
	header, err := k.do(k.ctx, h, http.MethodHead, "http://127.0.0.1:5000/v2/farm.internal/"+repo+"/manifests/"+tag, "",
		nil, http.StatusOK)
	if err != nil {
		t.Errorf("failed to resolve a tag that was pushed successfully: %v", err)
	} else if got := header.Get("Docker-Content-Digest"); got != p.image.Digest.String() {
		t.Errorf("tag %s resolves to %s; want %s", p.name, got, p.image.Digest)
	}
}

// checkCopies returns an error if the image's manifest or any of its blobs has too few copies on disk.
func (k *killedFarm) checkCopies(t *testing.T, p pushedImage) error {
	t.Helper()
	digests := []string{p.image.Digest.String()}
	for _, b := range p.image.Blobs() {
		digests = append(digests, b.Digest.String())
	}

	for _, d := range digests {
		if n := k.copies(t, d); n < durableCopies {
			return fmt.Errorf("blob %s of image %s has %d copies; want at least %d", d, p.name, n, durableCopies)
		}
	}
	return nil
}

// copies returns the number of nodes that have the blob on disk. It fails the test if a copy is corrupt.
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
			t.Errorf("content of blob %s on %s does not match its digest", digest, h.Name())
			continue
		}
		n++
	}
	return n
}

// pullAll pulls all images with dockerd.
func (w *world) pullAll(t *testing.T, h *netfarm.Host, pushes []pushedImage) {
	t.Helper()
	docker, err := h.StartDockerd(w.ctx, dockerMirror)
	if err != nil {
		t.Fatal(err)
	}

	var group errgroup.Group
	group.SetLimit(4)
	for _, p := range pushes {
		group.Go(func() error {
			name := nodePrefix + "/" + p.name
			ctx, cancel := context.WithTimeout(w.ctx, pullTime)
			defer cancel()

			if err := docker.Pull(ctx, name); err != nil {
				t.Error(fmt.Errorf("docker pull %s: %w", p.name, err))
				return nil
			}
			if err := wantImageID(p.image.Config.Digest.Hex())(docker.ImageID(ctx, name)); err != nil {
				t.Errorf("verify pulled image %s: %v", p.name, err)
			}
			return nil
		})
	}
	_ = group.Wait()
}

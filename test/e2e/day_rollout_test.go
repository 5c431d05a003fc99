package e2e

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/rollout/imageapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/process"
)

const (
	webRepo  = "team/web"
	webImage = "docker.io/" + webRepo + ":stable"
)

// TestADeployment follows docs/rollouts.md with real engines (P1, P3, P7). No pull may fail, and no host may resolve the tag to an older
// pin than another host has done before. The upstream sends each layer once.
func TestADeployment(t *testing.T) {
	if !*runDay {
		t.Skip("make day runs this test")
	}
	d := newDay(t, build(t).p2pd, dayDockerds+dayContainerds-1)
	v1, v2, v3 := d.newVersion(), d.newVersion(), d.newVersion()
	publish := func(image *images.Image) { d.must(image.AddTo(d.hub, webRepo, "stable")) }
	publish(v1)
	d.deploy(v1, d.running...)
	d.operate("pin", webImage)
	w := newTagWatch(t, v1)
	w.start(d.running...)

	publish(v2)
	stuck := d.hub.MustFault(hub.Fault{Kind: hub.Blob, Method: http.MethodGet, Ref: v2.Layers[0].Digest.String(), Do: hub.Slow, Rate: mib / 2})
	if err := d.p2pctl(d.leader(), "warm", webImage, "--pin", "--timeout", "3s"); !strings.Contains(fmt.Sprint(err), "no tag") {
		t.Fatalf("warm with too short a timeout = %v; want a failure that switches no tag", err)
	}
	d.deploy(v1, d.running[0])

	w.expect(v2)
	leader, warmed := d.leader(), make(chan error, 1)
	go func() { warmed <- d.p2pctl(leader, "warm", webImage, "--pin", "--wait", "100%", "--until", "4h") }()
	d.await("warm has asked for the tag", func() bool {
		admin, err := leader.Admin()
		d.must(err)
		r, err := admin.RunImageCommand(d.ctx, imageapi.Inspect, imageapi.Request{Images: []string{webRepo + "@" + v2.Digest.String()}})
		return err == nil && time.Until(r.Images[0].WarmUntil) > 3*time.Hour
	})
	publish(v3)
	d.must(<-warmed)
	d.must(d.hub.ClearFault(stuck))
	w.switched()

	cut, late := d.all[dayServers], d.all[len(d.all)-1]
	d.must(cut.CutOff(d.ctx))
	for pair := range slices.Chunk(d.running, 2) {
		d.deploy(v2, pair...)
	}
	d.must(cut.Reconnect(d.ctx))
	late.spec.Token = d.token(false)
	d.switchOn(late)
	d.awaitHealthy()
	w.start(late)
	d.await("the late host is warm", func() bool {
		admin, err := late.Admin()
		d.must(err)
		s, err := admin.Node(d.ctx, 0)
		return err == nil && s.Store.Bytes >= v2.UniqueBytes()
	})
	d.deploy(v2, late)

	w.expect(v1)
	d.operate("pin", webImage, "--digest", v1.Digest.String())
	w.switched()
	d.deploy(v1, d.running...)
	t.Logf("all hosts agreed in %d requests for the tag", w.stop())
	for image, copies := range map[*images.Image]int64{v1: 1, v2: 1, v3: 0} {
		for _, blob := range image.Blobs() {
			if got := d.hub.Stats().Blobs[blob.Digest.String()].Bytes; got != copies*blob.Size {
				t.Errorf("the upstream sent %d bytes of a blob of %d; want %d copies", got, blob.Size, copies)
			}
		}
	}
}

// newVersion returns an image with a layer of 8 MiB that no other one has.
func (d *day) newVersion() *images.Image {
	image, err := d.load.newImage(images.GzipStored, 8*mib)
	d.must(err)
	return image
}

// deploy makes the engines of hosts pull the tag at the same time. They must get this image.
func (d *day) deploy(want *images.Image, hosts ...*dayHost) {
	d.t.Helper()
	onAll(d.t, hosts, func(_ int, h *dayHost) error { return h.engine.pull(d.ctx, webImage, want.Config.Digest.Hex()) })
}

// await waits until ok returns true.
func (d *day) await(what string, ok func() bool) {
	d.t.Helper()
	ctx, cancel := context.WithTimeout(d.ctx, pullTime)
	defer cancel()
	d.must(process.Poll(ctx, func(context.Context) error {
		if !ok() {
			return fmt.Errorf("not yet: %s", what)
		}
		return nil
	}))
}

// A tagWatch resolves the tag on hosts again and again. It fails the test for an answer that is older than one which came before the request.
type tagWatch struct {
	t       *testing.T
	done    chan struct{}
	stop    func() (requests int)
	clients sync.WaitGroup

	mu       sync.Mutex
	digests  []string // that the operator has pinned or is about to pin, in this order
	seen     int      // index of the latest one that a host has resolved
	requests int
}

func newTagWatch(t *testing.T, first *images.Image) *tagWatch {
	w := &tagWatch{t: t, done: make(chan struct{})}
	w.stop = sync.OnceValue(func() int {
		close(w.done)
		w.clients.Wait()
		return w.requests
	})
	w.expect(first)
	return w
}

// expect allows hosts to switch to an image.
func (w *tagWatch) expect(image *images.Image) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.digests = append(w.digests, image.Digest.String())
}

// switched demands the last expected image from all later requests.
func (w *tagWatch) switched() {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.seen = len(w.digests) - 1
}

// start watches hosts until stop, or until the test ends.
func (w *tagWatch) start(hosts ...*dayHost) {
	w.t.Cleanup(func() { w.stop() })
	for _, h := range hosts {
		client := h.Client()
		w.clients.Go(func() {
			for {
				if err := w.resolve(client); err != nil {
					w.t.Errorf("%s: %v", h.Name(), err)
					return
				}
				select {
				case <-w.done:
					return
				case <-time.After(20 * time.Millisecond):
				}
			}
		})
	}
}

// resolve requests the tag once, and returns an error for a wrong answer.
func (w *tagWatch) resolve(client *http.Client) error {
	w.mu.Lock()
	oldest := w.seen
	w.mu.Unlock()
	r, err := client.Head("http://127.0.0.1:5000/v2/" + webRepo + "/manifests/stable")
	if err != nil {
		return err
	}
	_ = r.Body.Close()
	w.mu.Lock()
	defer w.mu.Unlock()
	got := r.Header.Get("Docker-Content-Digest")
	i := slices.Index(w.digests[oldest:], got)
	if i < 0 {
		return fmt.Errorf("HEAD of the tag = %d %q; want one of %v", r.StatusCode, got, w.digests[oldest:])
	}
	w.seen, w.requests = max(w.seen, oldest+i), w.requests+1
	return nil
}

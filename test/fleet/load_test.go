//go:build system

package fleet

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/opencontainers/go-digest"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/systemtest"
)

// loadPause is how long a simulated engine waits between rounds of pulls and pushes.
const loadPause = time.Second

// permissions contains access rules that let the workload push anonymously even after a user has been added.
const permissions = `rules:
- {match: farm.internal/open/*, who: anonymous, allow: [read, write]}
- {match: farm.internal/team/*, who: alice, allow: [read, write]}
`

// A taggedImage is an image with its repository and tag.
type taggedImage struct {
	*images.Image
	repo, tag string
}

// A load simulates a container engine on each host that continuously pulls and pushes images. Requests are never
// retried, and any failed pull fails the test.
type load struct {
	f       *fleet
	engines map[*host]func() // functions that stop each host's engine
	seed    atomic.Uint64
	pinned  taggedImage // pinned image whose upstream tag now points to a different image

	noHosted atomic.Bool // if set, engines do not push or pull hosted images

	mu           sync.Mutex
	published    []taggedImage // images in the upstream registry
	pushed       []taggedImage // images successfully pushed to the farm
	failedPushes int
}

func newLoad(f *fleet) *load { return &load{f: f, engines: map[*host]func(){}} }

// newImage builds a random image with one layer of the given size and one 20 KiB layer.
func (l *load) newImage(repo string, size int64) (taggedImage, error) {
	seed := l.seed.Add(1)
	image, err := images.Random(filepath.Join(l.f.dir, "images"), seed, size, 20<<10)
	return taggedImage{image, repo, fmt.Sprint("v", seed)}, err
}

// publish adds a new image to the upstream and pulls it concurrently on all ready hosts. The simulated engines then
// pull the image in every later round.
func (l *load) publish() {
	l.f.t.Helper()
	image, err := l.newImage("library/app", 2<<20+123)
	l.f.must(err)
	l.f.must(image.AddTo(l.f.hub, image.repo, image.tag))

	var pulls sync.WaitGroup
	for _, h := range l.f.hosts {
		if h.ready(interrupted) == nil {
			pulls.Go(func() { l.mustPull(interrupted, h, image) })
		}
	}
	pulls.Wait()

	l.mu.Lock()
	defer l.mu.Unlock()
	l.published = append(l.published, image)
}

// start starts a simulated engine on each of the hosts.
func (l *load) start(hosts ...*host) {
	for _, h := range hosts {
		ctx, cancel := context.WithCancel(interrupted)
		var engine sync.WaitGroup
		engine.Go(func() {
			for ctx.Err() == nil {
				l.round(ctx, h)
				_ = sleep.For(ctx, loadPause)
			}
		})

		l.engines[h] = func() {
			cancel()
			engine.Wait()
		}
	}
}

// stop cancels the simulated engines on the hosts and waits for them to exit.
func (l *load) stop(hosts ...*host) {
	for _, h := range hosts {
		if stop := l.engines[h]; stop != nil {
			stop()
			delete(l.engines, h)
		}
	}
}

// round pulls every upstream image and one random hosted image, and then pushes a new image.
func (l *load) round(ctx context.Context, h *host) {
	published, pushed := l.images()
	for _, image := range published {
		l.mustPull(ctx, h, image)
	}

	if l.noHosted.Load() {
		return
	}
	if len(pushed) > 0 {
		l.mustPull(ctx, h, pushed[rand.N(len(pushed))])
	}

	if err := l.push(ctx, h); err != nil && ctx.Err() == nil {
		// A push may fail if the server that handles it has just been stopped.
		systemtest.Notef(l.f.t, "push on %s failed: %v", h.name, err)
		l.mu.Lock()
		l.failedPushes++
		l.mu.Unlock()
	}
}

// stopHosted restarts the simulated engines so that they pull only upstream images and no longer push.
func (l *load) stopHosted() {
	l.stop(l.f.hosts...)
	l.noHosted.Store(true)
	l.start(l.f.hosts...)
}

func (l *load) images() (published, pushed []taggedImage) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.published), slices.Clone(l.pushed)
}

// push pushes a new image through a host.
func (l *load) push(ctx context.Context, h *host) error {
	image, err := l.newImage("farm.internal/open/app", 300<<10)
	if err != nil {
		return err
	}
	if err := images.Push(ctx, image.Image, h.registry(), image.repo, image.tag, images.Auth{}); err != nil {
		return err
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	l.pushed = append(l.pushed, image)
	return nil
}

// awaitPushes waits until the engines have pushed ten more images.
func (l *load) awaitPushes() {
	l.f.t.Helper()
	_, before := l.images()
	l.f.await("10 successful pushes", func(context.Context) error {
		if _, now := l.images(); len(now) < len(before)+10 {
			return fmt.Errorf("%d pushes succeeded; want at least 10", len(now)-len(before))
		}
		return nil
	})
}

func (l *load) mustPull(ctx context.Context, h *host, image taggedImage) {
	began := time.Now()
	if err := pull(ctx, h, image); err != nil && ctx.Err() == nil {
		l.f.t.Errorf("pull started at %s on host %s failed: %v", began.Format(time.TimeOnly), h.name, err)
	}
	if took := time.Since(began); took > 5*time.Second {
		systemtest.Notef(l.f.t, "pull of %s:%s on %s took %.0f s", image.repo, image.tag, h.name, took.Seconds())
	}
}

// pull pulls an image by tag and verifies its manifest and blobs.
func pull(ctx context.Context, h *host, image taggedImage) error {
	base := h.registry() + "/v2/" + image.repo
	manifest, err := get(ctx, base+"/manifests/"+image.tag)
	if err != nil {
		return err
	}
	if !bytes.Equal(manifest, image.Raw) {
		return fmt.Errorf("manifest digest of %s:%s = %s; want %s",
			image.repo, image.tag, digest.FromBytes(manifest), image.Digest)
	}

	for _, blob := range image.Blobs() {
		body, err := get(ctx, base+"/blobs/"+blob.Digest.String())
		if err != nil {
			return err
		}
		if digest.FromBytes(body) != blob.Digest {
			return fmt.Errorf("blob content does not match digest %s", blob.Digest)
		}
	}
	return nil
}

// checkFetchedOnce checks that each published blob was downloaded from the upstream exactly once (P1). It tolerates,
// and logs, a complete or partial second copy of at most maxDuplicates blobs.
func (l *load) checkFetchedOnce(maxDuplicates int) {
	l.f.t.Helper()
	published, _ := l.images()
	sent := l.f.hub.Stats().Blobs

	duplicates := 0
	for _, image := range published {
		for _, blob := range image.Blobs() {
			got := sent[blob.Digest.String()].Bytes
			if got == blob.Size {
				continue
			}

			result := fmt.Sprintf("upstream sent %d bytes of blob %s (tag %s)", got, blob.Digest, image.tag)
			if got < blob.Size || got > 2*blob.Size {
				l.f.t.Errorf("%s; want %d", result, blob.Size)
				continue
			}
			duplicates++
			l.f.t.Logf("duplicate download: %s, which has %d bytes", result, blob.Size)
		}
	}

	if duplicates > maxDuplicates {
		l.f.t.Errorf("upstream sent a second copy of %d blobs; want at most %d", duplicates, maxDuplicates)
	}
}

// checkPushed checks that h can pull all of the pushed images (P5).
func (l *load) checkPushed(h *host, pushed []taggedImage) {
	l.f.t.Helper()
	var pulls errgroup.Group
	pulls.SetLimit(4)
	for _, image := range pushed {
		pulls.Go(func() error {
			l.mustPull(interrupted, h, image)
			return nil
		})
	}
	_ = pulls.Wait()
}

// checkAllPushed checks that a new agent can pull every successfully pushed image. It first stops the workload and all
// existing agents, so that their caches cannot hide data loss on the servers.
func (l *load) checkAllPushed() {
	l.f.t.Helper()
	l.stop(l.f.hosts...)
	for _, h := range l.f.withRole(agent) {
		l.f.terminate(h)
	}

	fresh := l.f.add(agent)
	l.f.awaitReady(fresh)
	_, pushed := l.images()
	l.checkPushed(fresh, pushed)
	systemtest.Notef(l.f.t, "checked %d successfully pushed images; %d pushes failed", len(pushed), l.failedPushes)
}

// addUserAndPin adds the user alice and pins a tag. It then points the upstream tag to a different image.
func (f *fleet) addUserAndPin() {
	f.t.Helper()
	h := f.anyServer()
	_, err := h.p2pctl(interrupted, "a long password\n", "user", "add", "alice")
	f.must(err)
	f.mustP2pctl(h, "user", "permissions", f.write("permissions.yaml", permissions))

	old, err1 := f.load.newImage("library/web", 20<<10)
	moved, err2 := f.load.newImage("library/web", 20<<10)
	f.must(errors.Join(err1, err2))
	f.must(old.AddTo(f.hub, old.repo, old.tag))
	f.mustP2pctl(h, "pin", old.repo+":"+old.tag)
	f.must(moved.AddTo(f.hub, old.repo, old.tag))
	f.load.pinned = old
}

// checkUserAndPin checks that the user, permissions and pinned tag created by addUserAndPin are still in effect.
func (f *fleet) checkUserAndPin() {
	f.t.Helper()
	if users := f.mustP2pctl(f.anyServer(), "user", "ls"); !strings.Contains(users, "alice") {
		f.t.Errorf("p2pctl user ls = %q; want it to list alice", users)
	}

	for _, h := range f.hosts {
		f.await("pinned image to be served by "+h.name, func(ctx context.Context) error {
			return pull(ctx, h, f.load.pinned)
		})

		// The catalog can be briefly unavailable after servers are replaced, so retry until the push is denied.
		f.await("anonymous push to be denied by "+h.name, func(ctx context.Context) error {
			err := images.Push(ctx, f.load.pinned.Image, h.registry(), "farm.internal/team/app", "1", images.Auth{})
			if err == nil {
				f.t.Errorf("anonymous push to alice's repository succeeded on %s; want an authorization error", h.name)
			}
			if systemtest.IsAccessDenied(err) {
				return nil
			}
			return err
		})
	}
}

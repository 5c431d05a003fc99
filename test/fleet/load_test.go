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

// loadPause is the time between two rounds of an engine.
const loadPause = time.Second

// rights let the load push without a login, although the farm has a user.
const rights = `rules:
- {match: farm.internal/open/*, who: anonymous, allow: [read, write]}
- {match: farm.internal/team/*, who: alice, allow: [read, write]}
`

// A tagged is an image with its name.
type tagged struct {
	*images.Image
	repo, tag string
}

// A load is an engine on each host that pulls and pushes. An engine repeats no request, and a failed pull fails the
// test.
type load struct {
	f       *fleet
	engines map[*host]func() // stops the host's engine
	seed    atomic.Uint64
	pinned  tagged // its tag has moved at the upstream

	noHosted atomic.Bool // the engines use only the upstream's images

	mu           sync.Mutex
	published    []tagged // at the upstream
	pushed       []tagged // to the farm, and acknowledged
	failedPushes int
}

func newLoad(f *fleet) *load { return &load{f: f, engines: map[*host]func(){}} }

// newImage makes an image with a layer of the given size and a small one.
func (l *load) newImage(repo string, size int64) (tagged, error) {
	seed := l.seed.Add(1)
	image, err := images.Random(filepath.Join(l.f.dir, "images"), seed, size, 20<<10)
	return tagged{image, repo, fmt.Sprint("v", seed)}, err
}

// publish puts a new image at the upstream, and pulls it on all ready hosts at the same time. From then on the engines
// pull it.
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

// start starts the engines of hosts.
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

// stop interrupts the engines of hosts.
func (l *load) stop(hosts ...*host) {
	for _, h := range hosts {
		if stop := l.engines[h]; stop != nil {
			stop()
			delete(l.engines, h)
		}
	}
}

// round pulls all images of the upstream and one hosted image, and pushes a new one.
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
		systemtest.Notef(l.f.t, "push on %s: %v", h.name, err) // its server may just have gone
		l.mu.Lock()
		l.failedPushes++
		l.mu.Unlock()
	}
}

// stopHosted restarts the engines, so that they use only the upstream's images from now on.
func (l *load) stopHosted() {
	l.stop(l.f.hosts...)
	l.noHosted.Store(true)
	l.start(l.f.hosts...)
}

func (l *load) images() (published, pushed []tagged) {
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
	l.f.await("ten pushes", func(context.Context) error {
		if _, now := l.images(); len(now) < len(before)+10 {
			return fmt.Errorf("%d were acknowledged", len(now)-len(before))
		}
		return nil
	})
}

func (l *load) mustPull(ctx context.Context, h *host, image tagged) {
	began := time.Now()
	if err := pull(ctx, h, image); err != nil && ctx.Err() == nil {
		l.f.t.Errorf("%s: pull on %s: %v", began.Format(time.TimeOnly), h.name, err)
	}
	if took := time.Since(began); took > 5*time.Second {
		systemtest.Notef(l.f.t, "pull of %s:%s on %s took %.0f s", image.repo, image.tag, h.name, took.Seconds())
	}
}

// pull pulls an image by its tag, and checks all bytes.
func pull(ctx context.Context, h *host, image tagged) error {
	base := h.registry() + "/v2/" + image.repo
	manifest, err := get(ctx, base+"/manifests/"+image.tag)
	if err != nil {
		return err
	}
	if !bytes.Equal(manifest, image.Raw) {
		return fmt.Errorf("%s:%s is %s; want %s", image.repo, image.tag, digest.FromBytes(manifest), image.Digest)
	}
	for _, blob := range image.Blobs() {
		body, err := get(ctx, base+"/blobs/"+blob.Digest.String())
		if err != nil {
			return err
		}
		if digest.FromBytes(body) != blob.Digest {
			return fmt.Errorf("blob %s has wrong bytes", blob.Digest)
		}
	}
	return nil
}

// checkFetchedOnce checks that the upstream has sent each blob of its images once (P1).
func (l *load) checkFetchedOnce() {
	l.f.t.Helper()
	published, _ := l.images()
	sent := l.f.hub.Stats().Blobs
	for _, image := range published {
		for _, blob := range image.Blobs() {
			if got := sent[blob.Digest.String()].Bytes; got != blob.Size {
				l.f.t.Errorf("the upstream sent %d bytes of %s in %s; want %d", got, blob.Digest, image.tag, blob.Size)
			}
		}
	}
}

// checkPushed pulls images on a host (P5).
func (l *load) checkPushed(h *host, pushed []tagged) {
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

// checkAllPushed stops the engines, and pulls every acknowledged image on a new agent. No cache of an old agent can
// then hide a loss.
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
	systemtest.Notef(l.f.t, "pulled all %d acknowledged images; %d pushes had failed", len(pushed), l.failedPushes)
}

// addUserAndPin adds the user alice, and pins a tag that then moves at the upstream.
func (f *fleet) addUserAndPin() {
	f.t.Helper()
	h := f.aServer()
	_, err := h.p2pctl(interrupted, "a long password\n", "user", "add", "alice")
	f.must(err)
	f.operate(h, "user", "permissions", f.write("permissions.yaml", rights))

	old, err1 := f.load.newImage("library/web", 20<<10)
	moved, err2 := f.load.newImage("library/web", 20<<10)
	f.must(errors.Join(err1, err2))
	f.must(old.AddTo(f.hub, old.repo, old.tag))
	f.operate(h, "pin", old.repo+":"+old.tag)
	f.must(moved.AddTo(f.hub, old.repo, old.tag))
	f.load.pinned = old
}

// checkUserAndPin checks that the farm still has what addUserAndPin has added.
func (f *fleet) checkUserAndPin() {
	f.t.Helper()
	if users := f.operate(f.aServer(), "user", "ls"); !strings.Contains(users, "alice") {
		f.t.Errorf("p2pctl user ls = %q; want alice", users)
	}
	for _, h := range f.hosts {
		f.await("the pin on "+h.name, func(ctx context.Context) error { return pull(ctx, h, f.load.pinned) })
		if images.Push(interrupted, f.load.pinned.Image, h.registry(), "farm.internal/team/app", "1",
			images.Auth{}) == nil {
			f.t.Errorf("a push without a login to alice's repository worked on %s", h.name)
		}
	}
}

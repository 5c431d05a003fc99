//go:build system

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// A farm that the previous release has set up rotates its tokens while engines push and pull, and an operator deploys.
// No request fails, and no pin or block lapses. Afterwards, the old tokens are rejected (P3, P7, P8).
func TestTokenRotationUnderLoad(t *testing.T) {
	systemtest.OnlyLong(t, "internal/farm/trust/farmtest and the scripts of p2pctl also rotate tokens")
	t.Parallel()
	f := &rotatingFarm{managedFarm: newManagedFarm(t, buildPreviousRelease(t), numServers+2)}
	servers, early, unswitched := f.all[:numServers], f.all[numServers], f.all[numServers+1]
	f.addRules()
	oldServer, oldAgent := f.token(true), f.token(false)
	dir := filepath.Join(f.farm.Dir(), "new-tokens")

	for _, h := range servers {
		f.upgrade(h, oldServer)
	}
	f.upgrade(early, oldAgent)
	err := f.p2pctl(servers[0], "token", "rotate", "--dir", dir)
	if !strings.Contains(fmt.Sprint(err), "cannot rotate tokens: "+unswitched.Name()) {
		t.Fatalf("token rotate with a host of the previous release = %v; want an error that lists the host", err)
	}
	f.upgrade(unswitched, oldAgent)

	for _, h := range f.running {
		f.load.start(h)
	}
	stopOperator := f.startOperator(early)
	defer stopOperator()

	f.phase("create the tokens", noFailures, func() { // retry until the server has reconnected to the upgraded host
		f.must(process.Poll(f.ctx, func(context.Context) error {
			return f.p2pctl(servers[0], "token", "rotate", "--dir", dir)
		}))
	})
	f.phase("switch an agent", noFailures, func() { f.switchTo(early, filepath.Join(dir, "agent.token")) })
	for _, h := range servers {
		f.phase("switch "+h.Name(), noFailures, func() { f.switchTo(h, filepath.Join(dir, "server.token")) })
	}

	err = f.p2pctl(servers[0], "token", "finish")
	if !strings.Contains(fmt.Sprint(err), "lock them out: "+unswitched.Name()) {
		t.Fatalf("token finish with an unswitched host = %v; want an error that lists the host", err)
	}

	f.load.stop(unswitched)
	f.running = slices.DeleteFunc(f.running, func(h *managedHost) bool { return h == unswitched })
	f.hasLockedOutHost.Store(true)
	f.phase("finish", noFailures, func() {
		f.runOnLeader("token", "finish", "--force")
		f.runOnLeader("node", "rm", unswitched.id) // fails if the running host can still reach the farm
	})
	stopOperator()

	for _, old := range []string{oldAgent, oldServer} {
		f.must(unswitched.node.Stop(pullTime))
		f.must(unswitched.RemoveNodeData())
		f.must(os.WriteFile(tokenFile(unswitched), []byte(old), 0o600))
		unswitched.node, err = unswitched.StartNode(f.ctx, unswitched.spec)
		f.must(err)
		f.phase("start a host with an old token", noFailures, func() { f.awaitRejected(unswitched) })
	}
	f.load.stop(f.running...)
}

// A rotatingFarm has a pinned tag that the upstream has since moved, and a blocked image.
type rotatingFarm struct {
	*managedFarm
	pinned           *images.Image
	hasLockedOutHost atomic.Bool // deployments then report that one member is not responding

	restarting sync.RWMutex // held while a node restarts, because its admin API is then unavailable
}

func tokenFile(h *managedHost) string { return filepath.Join(h.Dir(), "token") }

// publish adds a new image to the upstream as library/web:tag.
func (f *rotatingFarm) publish(tag string) (*images.Image, error) {
	image, err := f.load.newImage(images.GzipStored, 5000)
	if err != nil {
		return nil, err
	}
	return image, image.AddTo(f.hub, "library/web", tag)
}

func (f *rotatingFarm) addRules() {
	var err error
	f.pinned, err = f.publish("stable")
	f.must(err)
	f.runOnLeader("pin", "library/web:stable")
	_, err = f.publish("stable")
	f.must(err)

	blocked, err := f.publish("bad")
	f.must(err)
	f.runOnLeader("image", "block", "library/web@"+blocked.Digest.String(), "--reason", "backdoor")
}

// upgrade restarts h with this release, and with the given token in a token file.
func (f *rotatingFarm) upgrade(h *managedHost, text string) {
	f.must(os.WriteFile(tokenFile(h), []byte(text), 0o600))
	f.must(h.node.Stop(pullTime))
	f.running = slices.DeleteFunc(f.running, func(other *managedHost) bool { return other == h })

	h.spec.Program = f.programs.p2pd
	h.spec.Token = text
	h.spec.Env = []string{"P2PD_TRUST_TOKEN=", "P2PD_TRUST_TOKEN_FILE=" + tokenFile(h)}
	f.startHosts(h)
	f.awaitHealthy()
}

// switchTo copies a token file to h, and waits until its node uses the token. The host's engine keeps working.
func (f *rotatingFarm) switchTo(h *managedHost, file string) {
	text, err := os.ReadFile(file)
	f.must(err)
	tok, err := token.Parse(string(text))
	f.must(err)

	f.restarting.Lock()
	defer f.restarting.Unlock()

	f.must(os.WriteFile(tokenFile(h), text, 0o600))
	f.must(process.Poll(f.ctx, func(ctx context.Context) error {
		s, err := h.node.Status(ctx)
		if err == nil && s.Trust.CA != tok.Farm() {
			return fmt.Errorf("%s still uses the CA %s", h.Name(), s.Trust.CA)
		}
		return err
	}))

	f.must(process.Poll(f.ctx, func(ctx context.Context) error { // the server that deploys must see h again
		s, err := f.all[0].node.Status(ctx)
		return errors.Join(err, netfarm.CheckFarm(s, len(f.running)))
	}))
}

// startOperator continuously checks the pin and the block on h, and deploys new images, until stop is called.
func (f *rotatingFarm) startOperator(h *managedHost) (stop func()) {
	ctx, cancel := context.WithCancel(f.ctx)
	var work sync.WaitGroup
	repeat := func(what string, do func() error) {
		work.Go(func() {
			count := 0
			for ; sleep.For(ctx, 200*time.Millisecond) == nil; count++ {
				if err := do(); err != nil {
					f.t.Errorf("%s at %s: %v", what, time.Now().Format(time.StampMilli), err)
				}
			}
			systemtest.Notef(f.t, "%s ran %d times", what, count)
		})
	}

	repeat("check of the pin and the block", func() error { return f.checkRules(h) })
	repeat("deployment", func() error { return f.deploy(h) })
	return func() {
		cancel()
		work.Wait()
	}
}

func (f *rotatingFarm) checkRules(h *managedHost) error {
	client := strictEngine(h.Host)
	if err := client.pull(f.ctx, "library/web:bad", ""); !strings.Contains(fmt.Sprint(err), "403") {
		return fmt.Errorf("pull of the blocked image = %w; want status 403", err)
	}
	return client.pull(f.ctx, "library/web:stable", f.pinned.Config.Digest.Hex())
}

// deploy warms and pins a new image, and checks that h's engine receives it by tag.
func (f *rotatingFarm) deploy(h *managedHost) error {
	f.restarting.RLock()
	defer f.restarting.RUnlock()

	image, err := f.publish("next")
	if err != nil {
		return err
	}
	name := "docker.io/library/web:next"
	err = f.p2pctl(f.all[0], "warm", name+"@"+image.Digest.String(), "--pin", "--hosts", h.Name())
	if f.hasLockedOutHost.Load() && strings.Contains(fmt.Sprint(err), "not yet in effect on 1 member") {
		err = nil
	}
	return errors.Join(err, h.engine.pull(f.ctx, name, image.Config.Digest.Hex()))
}

// awaitRejected waits until h's node reports that its seeds belong to another farm.
func (f *rotatingFarm) awaitRejected(h *managedHost) {
	ctx, cancel := context.WithTimeout(f.ctx, pullTime)
	defer cancel()
	f.must(process.Poll(ctx, func(ctx context.Context) error {
		s, err := h.node.Status(ctx)
		if err == nil && !strings.Contains(fmt.Sprint(s.Warnings), "belongs to another farm") {
			return fmt.Errorf("warnings on %s = %v; want one about another farm", h.Name(), s.Warnings)
		}
		return err
	}))
}

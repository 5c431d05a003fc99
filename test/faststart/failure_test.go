//go:build system

package faststart

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/test/images"
)

func (f *farm) testWithoutDaemons(t *testing.T) {
	const running, later = "docker.io/team/running:1", "docker.io/team/later:1"
	f.unpack(t, running, f.put(t, running, f.textLayer(t, "running")))
	f.unpack(t, later, f.put(t, later, f.textLayer(t, "later")))
	f.step(t, "start", func(t *testing.T, h *host) { h.pullAndRun(t, running) })

	f.killNodes()
	defer f.startNodes(t)
	f.step(t, "without p2pd and p2pengine", func(t *testing.T, h *host) {
		h.P2pengine.Kill()
		h.checkText(t, "running") // The first read of a file must work without either daemon.
		h.checkMounted(t, 2)
	})

	f.step(t, "without p2pd", func(t *testing.T, h *host) {
		h.restartP2pengine(t)
		h.pullAndRun(t, later)
		h.checkText(t, "later")
		h.checkMounted(t, 1)
	})
}

// step runs do as a subtest on both fast start hosts and stops the test if it fails. It waits for both hosts, so a
// later step cannot kill a node while the other host is still pulling from it.
func (f *farm) step(t *testing.T, name string, do func(*testing.T, *host)) {
	t.Helper()
	if !t.Run(name, func(t *testing.T) { f.eachEngine(t, do) }) {
		t.FailNow()
	}
}

// killNodes kills p2pd on both fast start hosts.
func (f *farm) killNodes() {
	f.docker.node.Kill()
	f.cri.node.Kill()
}

// startNodes restarts p2pd on both fast start hosts and waits until they have rejoined the farm.
func (f *farm) startNodes(t *testing.T) {
	t.Helper()
	must(t, errors.Join(f.docker.startNode(t.Context()), f.cri.startNode(t.Context())))
	f.awaitFarm(t)
}

// restartP2pengine kills and restarts p2pengine, and then waits for containerd to reconnect.
func (h *host) restartP2pengine(t *testing.T) {
	t.Helper()
	h.P2pengine.Kill()
	must(t, h.Engine.StartP2pengine(t.Context()))
	eventually(t, func() error {
		_, err := h.Containerd.CLI(t.Context(), "--namespace", h.namespace(), "snapshots", "--snapshotter",
			engineconfig.Snapshotter, "usage")
		return err
	})
}

func (f *farm) testPowerFailure(t *testing.T) {
	const before, during = "docker.io/team/before:1", "docker.io/team/during:1"
	f.unpack(t, before, f.put(t, before, f.textLayer(t, "before")))
	f.unpack(t, during, f.put(t, during, f.buildLayer(t, images.GzipStored, images.Layer{Seed: 1, Size: 16 << 20})))

	f.step(t, "power failure", func(t *testing.T, h *host) {
		h.pullAndRun(t, before)

		partial := h.powerOffDuringPull(t, during)
		must(t, h.PowerOn(t.Context()))
		if _, err := os.Stat(partial); err == nil {
			t.Errorf("partial layer file %s still exists after reboot; want it removed", partial)
		}
	})

	f.killNodes()
	f.step(t, "start without p2pd", func(t *testing.T, h *host) {
		if h.spec.CRI {
			h.run(t, before) // The kubelet recreates pods after a reboot.
		} else {
			h.docker(t, "start", container)
		}
		h.checkText(t, "before")
		h.checkMounted(t, 2)
	})

	f.startNodes(t)
	f.step(t, "pull again", func(t *testing.T, h *host) {
		h.pullAndRun(t, during)
		h.checkMounted(t, 2)
		h.baseline.pullAndRun(t, during)
		h.checkSameFiles(t, "/data/random-1")
	})
}

// powerOffDuringPull kills the engine and p2pengine while p2pengine is writing a layer. It returns the path of the
// partially written file.
func (h *host) powerOffDuringPull(t *testing.T, name string) (partial string) {
	t.Helper()
	h.slowDownNode(t)
	old := h.layerFiles()
	pulled := h.startSlowPull(t, name)

	eventually(t, func() error {
		added := without(h.layerFiles(), old)
		if len(added) == 0 {
			return errors.New("p2pengine has not started writing a layer")
		}
		partial = added[0]
		return nil
	})

	must(t, h.PowerOff())
	if <-pulled == nil {
		t.Error("pull succeeded; want it to be interrupted by the power failure")
	}
	return partial
}

// A slowProxy forwards connections to a node and throttles each connection after the first 1 MiB. Closing resume
// restores full speed, and closing abort drops the throttled connections.
type slowProxy struct{ resume, abort chan struct{} }

func (p slowProxy) send(client, node net.Conn) {
	defer func() { _ = client.Close() }()
	for _, err := io.CopyN(client, node, 1<<20); err == nil; _, err = io.CopyN(client, node, 32<<10) {
		select {
		case <-p.resume:
			_, _ = io.Copy(client, node)
			return
		case <-p.abort:
			return
		case <-time.After(time.Second):
		}
	}
}

// slowDownNode restarts p2pengine so that it connects to the node through a slowProxy, which runs until the test ends.
// Throttling the network link would not reliably produce a partial download: pieces arrive in any order, so p2pengine
// might receive nothing until the node has the whole layer.
func (h *host) slowDownNode(t *testing.T) slowProxy {
	t.Helper()
	proxy := slowProxy{resume: make(chan struct{}), abort: make(chan struct{})}
	h.NodeSocket = h.startProxy(t, proxy)
	h.Copies = true // Hard-linked layers would bypass the proxy.
	defer func() {
		h.NodeSocket = ""
		h.Copies = false
	}()

	h.restartP2pengine(t)
	return proxy
}

func (h *host) startProxy(t *testing.T, proxy slowProxy) (socket string) {
	t.Helper()
	socket = filepath.Join(h.Dir(), "slow.sock")
	listener, err := new(net.ListenConfig).Listen(t.Context(), "unix", socket)
	must(t, err)

	var tasks sync.WaitGroup
	t.Cleanup(func() {
		_ = listener.Close()
		tasks.Wait()
	})

	forward := func(client net.Conn) {
		context.AfterFunc(t.Context(), func() { _ = client.Close() })
		node, err := new(net.Dialer).DialContext(t.Context(), "unix", h.AdminSocket())
		if err != nil {
			t.Errorf("connect to the node: %v", err)
			return
		}
		defer func() { _ = node.Close() }()
		tasks.Go(func() { proxy.send(client, node) })
		_, _ = io.Copy(node, client)
	}

	tasks.Go(func() {
		for {
			client, err := listener.Accept()
			if err != nil {
				return
			}
			tasks.Go(func() { forward(client) })
		}
	})
	return socket
}

// layerFiles returns the paths of all non-empty files in the snapshotter directory, except for the metadata files
// "metadata.db" and "farm".
func (h *host) layerFiles() (paths []string) {
	_ = filepath.WalkDir(h.SnapshotterDir(), func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() || entry.Name() == "metadata.db" || entry.Name() == "farm" {
			return nil //nolint:nilerr // p2pengine may remove a directory during the walk.
		}
		if info, err := entry.Info(); err == nil && info.Size() > 0 {
			paths = append(paths, path)
		}
		return nil
	})
	return paths
}

// testTokenRotation checks that containers keep running after the farm's join tokens are replaced. New containers must
// not start from a layer that a server tampered with before the replacement, but can still use all other layers.
func (f *farm) testTokenRotation(t *testing.T) {
	const honest, forged = "docker.io/team/honest:1", "docker.io/team/forged:1"
	forgedLayer := f.textLayer(t, "forged")
	f.unpack(t, honest, f.put(t, honest, f.textLayer(t, "honest")))
	f.unpack(t, forged, f.put(t, forged, forgedLayer))

	f.step(t, "old tokens", func(t *testing.T, h *host) {
		h.pullAndRun(t, forged)
		must(t, h.pull(t.Context(), honest))
		h.changeRecordedDigest(t, forgedLayer)
	})

	secret := token.NewSecret()
	f.changeTokens(t, secret.ServerToken().Text(), secret.NewAgentToken(time.Time{}).Text())

	f.step(t, "new tokens", func(t *testing.T, h *host) {
		h.checkText(t, "forged")
		h.run(t, honest)
		h.checkText(t, "honest")
		h.checkMounted(t, 2)

		h.removeContainer(t)
		if err := h.tryRun(t.Context(), forged); !strings.Contains(fmt.Sprint(err), "may be forged") {
			t.Errorf("starting a container from the forged layer returned %v; want a \"may be forged\" error", err)
		}
	})
}

// changeTokens restarts the server with serverToken and the nodes on the fast start hosts with hostToken.
func (f *farm) changeTokens(t *testing.T, serverToken, hostToken string) {
	t.Helper()
	f.killNodes()
	f.serverNode.Kill()

	var err error
	f.serverNode, err = f.server.StartNode(t.Context(), f.nodeSpec(t, serverToken))
	must(t, err)

	f.docker.nodeSpec.Token, f.cri.nodeSpec.Token = hostToken, hostToken
	f.startNodes(t)
}

// changeRecordedDigest alters the digest recorded for a mounted layer to simulate a server that sent forged content.
func (h *host) changeRecordedDigest(t *testing.T, layer images.Blob) {
	t.Helper()
	records, _ := filepath.Glob(filepath.Join(h.SnapshotterDir(), "snapshots/*/farm.json"))
	for _, path := range records {
		if text, _ := os.ReadFile(path); strings.Contains(string(text), layer.Digest.String()) {
			digest := regexp.MustCompile(`"layer":\{"digest":"[^"]*`)
			changed := digest.ReplaceAllString(string(text), `"layer":{"digest":"`+layer.Digest.String())
			must(t, os.WriteFile(path, []byte(changed), 0o600))
		}
	}
}

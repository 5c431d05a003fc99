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
		h.checkText(t, "running") // the first read of this file
		h.checkMounted(t, 2)
	})
	f.step(t, "without p2pd", func(t *testing.T, h *host) {
		h.restartP2pengine(t)
		h.pullAndRun(t, later)
		h.checkText(t, "later")
		h.checkMounted(t, 1)
	})
}

// step runs a part of a test on both hosts, and waits for both. So no node ends while the other host pulls from it.
func (f *farm) step(t *testing.T, name string, do func(*testing.T, *host)) {
	t.Helper()
	if !t.Run(name, func(t *testing.T) { f.eachEngine(t, do) }) {
		t.FailNow()
	}
}

// killNodes kills the nodes of the hosts with fast start.
func (f *farm) killNodes() {
	f.docker.node.Kill()
	f.cri.node.Kill()
}

// startNodes undoes killNodes, and waits until the farm is whole.
func (f *farm) startNodes(t *testing.T) {
	t.Helper()
	must(t, errors.Join(f.docker.startNode(t.Context()), f.cri.startNode(t.Context())))
	f.awaitFarm(t)
}

// restartP2pengine kills p2pengine, starts it, and waits until containerd has connected to it again.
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

func (f *farm) testPowerCut(t *testing.T) {
	const before, during = "docker.io/team/before:1", "docker.io/team/during:1"
	f.unpack(t, before, f.put(t, before, f.textLayer(t, "before")))
	f.unpack(t, during, f.put(t, during, f.pack(t, images.GzipStored, images.Layer{Seed: 1, Size: 16 << 20})))
	f.step(t, "power cut", func(t *testing.T, h *host) {
		h.pullAndRun(t, before)
		partial := h.cutPowerInPull(t, during)
		must(t, h.PowerOn(t.Context()))
		if _, err := os.Stat(partial); err == nil {
			t.Errorf("the half-written %s is still there", partial)
		}
	})
	f.killNodes()
	f.step(t, "start without p2pd", func(t *testing.T, h *host) {
		if h.spec.CRI {
			h.run(t, before) // the kubelet replaces pods after a reboot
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
		h.ordinary.pullAndRun(t, during)
		h.checkSameFiles(t, "/data/random-1")
	})
}

// cutPowerInPull kills the engine and p2pengine while p2pengine has a part of a layer on its disk. It returns that
// file.
func (h *host) cutPowerInPull(t *testing.T, name string) (partial string) {
	t.Helper()
	h.slowDownNode(t)
	old := h.layerFiles()
	pulled := h.startSlowPull(t, name)
	eventually(t, func() error {
		added := without(h.layerFiles(), old)
		if len(added) == 0 {
			return errors.New("p2pengine writes no layer")
		}
		partial = added[0]
		return nil
	})
	must(t, h.PowerOff())
	if <-pulled == nil {
		t.Error("the pull has ended before the power cut")
	}
	return partial
}

// A slowProxy leads to a node. After 1 MiB, each connection trickles until the test closes one of the channels.
type slowProxy struct{ resume, cut chan struct{} }

func (p slowProxy) send(client, node net.Conn) {
	defer func() { _ = client.Close() }()
	for _, err := io.CopyN(client, node, 1<<20); err == nil; _, err = io.CopyN(client, node, 32<<10) {
		select {
		case <-p.resume:
			_, _ = io.Copy(client, node)
			return
		case <-p.cut:
			return
		case <-time.After(time.Second):
		}
	}
}

// slowDownNode restarts p2pengine behind a slowProxy, which works until the test ends. A slow link cannot hold a
// download: pieces arrive in any order, so p2pengine may get nothing until the node has them all.
func (h *host) slowDownNode(t *testing.T) slowProxy {
	t.Helper()
	proxy := slowProxy{resume: make(chan struct{}), cut: make(chan struct{})}
	h.NodeSocket, h.Copies = h.startProxy(t, proxy), true // only a copy passes through the proxy
	defer func() { h.NodeSocket, h.Copies = "", false }()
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

// layerFiles returns the paths of all files with content in p2pengine's directory, except for its database and its
// farm.
func (h *host) layerFiles() (paths []string) {
	_ = filepath.WalkDir(h.SnapshotterDir(), func(path string, entry fs.DirEntry, err error) error {
		if err != nil || !entry.Type().IsRegular() || entry.Name() == "metadata.db" || entry.Name() == "farm" {
			return nil //nolint:nilerr // p2pengine may remove a directory meanwhile
		}
		if info, err := entry.Info(); err == nil && info.Size() > 0 {
			paths = append(paths, path)
		}
		return nil
	})
	return paths
}

func (f *farm) testNewTokens(t *testing.T) {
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
			t.Errorf("a new container on the forged layer: %v; want a refusal", err)
		}
	})
}

// changeTokens restarts the server with one token, and the nodes of the hosts with fast start with another.
func (f *farm) changeTokens(t *testing.T, ofServer, ofHosts string) {
	t.Helper()
	f.killNodes()
	f.serverNode.Kill()
	var err error
	f.serverNode, err = f.server.StartNode(t.Context(), f.nodeSpec(t, ofServer))
	must(t, err)
	f.docker.nodeSpec.Token, f.cri.nodeSpec.Token = ofHosts, ofHosts
	f.startNodes(t)
}

// changeRecordedDigest makes a mounted layer look as if a server had sent other bytes for it.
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

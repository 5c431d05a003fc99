//go:build system

package e2e

import (
	"context"
	"net"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// Docker pulls a hosted image in a loop while the local agent restarts, and every pull must succeed. The test keeps the
// registry socket open to simulate systemd socket activation.
func TestPullsSucceedDuringNodeRestart(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker")
	hosts := w.hosts(t, "h", 2)
	host := hosts[1]
	docker := w.dockerds(t, hosts[1:])[0]
	server := w.nodes(t, hosts[:1], "")[0]

	token, err := hosts[0].JoinToken(w.ctx, false)
	if err != nil {
		t.Fatal(err)
	}
	spec := netfarm.NodeSpec{
		Program: w.programs.p2pd,
		Seeds:   hosts[:1],
		Token:   token,
		Socket:  w.registrySocket(t, host),
	}
	agent, err := host.StartNode(w.ctx, spec)
	if err != nil {
		t.Fatal(err)
	}

	const name = nodePrefix + "/team/app:1"
	w.image(t, w.hub, "library/app", "1",
		images.Spec{Docker: true, Compression: images.Gzip, Layers: images.RandomLayers(62, 2048)})
	awaitCatalog(t, server, agent)
	for _, command := range [][]string{{"pull", "app:1"}, {"tag", "app:1", name}, {"push", name}} {
		must(t, errorOf(docker.CLI(w.ctx, command...)))
	}

	restarting, done := context.WithCancel(w.ctx)
	var engine sync.WaitGroup
	defer engine.Wait()
	defer done()
	engine.Go(func() {
		for restarting.Err() == nil {
			if err := docker.Pull(w.ctx, name); err != nil {
				t.Error(err)
			}
		}
	})

	for range 2 {
		if err := agent.Stop(time.Minute); err != nil {
			t.Fatal(err)
		}

		// Pause the server for a second, so that the restarted agent receives a pull before it has reached the server.
		server.Signal(syscall.SIGSTOP)
		time.AfterFunc(time.Second, func() { server.Signal(syscall.SIGCONT) })
		if agent, err = host.StartNode(w.ctx, spec); err != nil {
			t.Fatal(err)
		}
		if err := docker.Pull(w.ctx, name); err != nil {
			t.Error(err)
		}
	}
}

// registrySocket returns a socket that listens on the host's registry address until the test finishes.
func (w *world) registrySocket(t *testing.T, h *netfarm.Host) *os.File {
	t.Helper()
	l, err := h.Listen(w.ctx, "tcp", "127.0.0.1:5000")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	socket, err := l.(*net.TCPListener).File()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = socket.Close() })
	return socket
}

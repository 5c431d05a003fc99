//go:build system

package e2e

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// This test follows "Lost images" in docs/runbook.md, after the only server has been replaced. Each tag is named
// after the way in which it is recovered. The final prune is omitted, because it needs a ten-minute wait.
func TestLostImagesRunbook(t *testing.T) {
	t.Parallel()
	systemtest.OnlyLong(t, "the tests in internal/hosted/farmtest cover lost images")
	docker29 := systemtest.Tool("docker-29")
	w := newWorldWithTimeout(t, 3*testLimit, docker29+"/dockerd")
	hosts := w.hosts(t, "h", 3)
	oldHost, newHost, agentHost := hosts[0], hosts[1], hosts[2]
	agentHost.UsePrograms(docker29)
	docker := w.dockerds(t, hosts[2:])[0]

	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	start := func(h *netfarm.Host, token string, seeds ...*netfarm.Host) *netfarm.Node {
		t.Helper()
		n, err := h.StartNode(w.ctx, netfarm.NodeSpec{Program: w.programs.p2pd, Seeds: seeds, Token: token})
		must(err)
		return n
	}
	p2pctl := func(h *netfarm.Host, args ...string) error {
		command := append([]string{w.programs.p2pctl, "--socket", h.AdminSocket()}, args...)
		out, err := h.Run(w.ctx, netfarm.Spec{Args: command})
		t.Logf("p2pctl %s: %s", strings.Join(args, " "), out)
		return err
	}
	crane := func(h *netfarm.Host, args ...string) error {
		_, err := h.Run(w.ctx, netfarm.Spec{Args: append([]string{w.programs.crane}, args...)})
		return err
	}
	const app, local = "farm.internal/team/app", nodePrefix + "/team/app"
	file := func(name string) string { return filepath.Join(w.farm.Dir(), name) }

	old := start(oldHost, "", oldHost)
	serverToken, err := oldHost.JoinToken(w.ctx, true)
	must(err)
	agentToken, err := oldHost.JoinToken(w.ctx, false)
	must(err)
	agent := start(agentHost, agentToken, oldHost, newHost)
	must(netfarm.WaitFarm(w.ctx, old, agent))
	awaitCatalog(t, old, agent)

	tags := []string{"backup", "cached", "docker", "crane", "same", "untagged"}
	for i, tag := range append(tags, "new") {
		w.image(t, w.hub, "library/app", tag,
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(70+uint64(i), mib)})
	}
	const source = "127.0.0.1:5000/library/app:"
	for _, tag := range tags {
		must(crane(oldHost, "copy", source+tag, local+":"+tag))
		if tag == "backup" {
			must(p2pctl(oldHost, "image", "export", "--hosted", "--file", file("images.tar")))
		}
	}
	must(crane(oldHost, "delete", local+":untagged"))
	must(crane(agentHost, "pull", local+":cached", file("pulled.tar")))
	must(crane(agentHost, "manifest", local+":same"))
	must(p2pctl(oldHost, "catalog", "backup", file("catalog.backup")))

	old.Kill()
	start(newHost, serverToken, newHost, agentHost)
	must(p2pctl(newHost, "catalog", "restore", "--force", file("catalog.backup")))
	must(process.Poll(w.ctx, func(context.Context) error { return crane(agentHost, "ls", local) }))
	if err := crane(agentHost, "copy", source+"new", local+":crane"); !strings.Contains(fmt.Sprint(err), "503") {
		t.Errorf("push to a lost tag while the old server may return = %v; want status 503", err)
	}

	must(p2pctl(newHost, "node", "rm", oldHost.Name()))
	must(p2pctl(newHost, "image", "import", file("images.tar")))
	must(p2pctl(newHost, "image", "export", app+":cached", "--file", file("cached.tar")))
	must(p2pctl(newHost, "image", "import", file("cached.tar")))

	must(process.Poll(w.ctx, func(context.Context) error { // the catalog takes a moment to drop the old server
		return crane(agentHost, "copy", source+"new", local+":crane")
	}))
	must(docker.Pull(w.ctx, "app:new"))
	_, err = docker.CLI(w.ctx, "tag", "app:new", local+":docker")
	must(err)
	_, err = docker.CLI(w.ctx, "push", local+":docker")
	must(err)
	must(p2pctl(newHost, "image", "rm", app+":same"))
	must(crane(agentHost, "copy", source+"same", local+":same"))

	// The two replaced images and the untagged image are still lost.
	export := []string{"image", "export", "--hosted", "--file", file("images.tar")}
	backup, err := os.ReadFile(file("images.tar"))
	must(err)
	for range 3 {
		err := p2pctl(newHost, export...)
		lost := regexp.MustCompile(app + `@sha256:[0-9a-f]{64}`).FindString(fmt.Sprint(err))
		if lost == "" {
			t.Fatalf("export with a lost image = %v; want an error that contains the image's name", err)
		}
		if now, _ := os.ReadFile(file("images.tar")); !bytes.Equal(now, backup) {
			t.Fatal("the failed export changed the existing backup")
		}
		must(p2pctl(newHost, "image", "rm", lost))
	}
	must(p2pctl(newHost, export...))

	agent.Kill()
	for _, tag := range tags[:5] {
		must(crane(newHost, "validate", "--remote", local+":"+tag))
	}
}

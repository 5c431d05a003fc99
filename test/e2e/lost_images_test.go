//go:build system

package e2e

import (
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
	"github.com/pullonce/pullonce/test/testfarm"
)

// lostImagesCommand returns the arguments of the p2pctl command that starts with prefix in a step of "Lost images". The
// values replace the command's placeholders, such as FILE, in order.
func lostImagesCommand(t *testing.T, step int, prefix string, values ...string) []string {
	t.Helper()
	page, err := os.ReadFile("../../docs/runbook.md")
	if err != nil {
		t.Fatal(err)
	}

	_, section, _ := strings.Cut(string(page), "### Lost images")
	text := regexp.MustCompile(fmt.Sprintf(`(?m)^%d\. .*(\n .*)*`, step)).FindString(section)
	found := regexp.MustCompile("`p2pctl (" + prefix + "[^`]*)`").FindStringSubmatch(text)
	if found == nil {
		t.Fatalf("step %d = %q; want the command p2pctl %s", step, text, prefix)
	}

	args := strings.Fields(found[1])
	for i, arg := range args {
		if arg == strings.ToUpper(arg) {
			args[i], values = values[0], values[1:]
		}
	}
	return args
}

// This test follows "Lost images" in docs/runbook.md, after the only server has been replaced. Most tags are named
// after the way in which they are recovered.
func TestLostImagesRunbook(t *testing.T) {
	t.Parallel()
	systemtest.OnlyLong(t, "the tests in internal/hosted/farmtest cover lost images")
	docker29 := systemtest.Tool("docker-29")
	w := newWorldWithTimeout(t, 3*testLimit, docker29+"/dockerd")
	hosts := w.hosts(t, "h", 3)
	oldHost, newHost, agentHost := hosts[0], hosts[1], hosts[2]
	agentHost.UsePrograms(docker29)
	docker := w.dockerds(t, hosts[2:])[0]

	const app, local = "farm.internal/team/app", nodePrefix + "/team/app"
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
	var printed string // by the last command
	p2pctl := func(h *netfarm.Host, args ...string) error {
		command := append([]string{w.programs.p2pctl, "--socket", h.AdminSocket()}, args...)
		out, err := h.Run(w.ctx, netfarm.Spec{Args: command})
		printed = out
		t.Logf("p2pctl %s: %s", strings.Join(args, " "), out)
		return err
	}
	step := func(n int, prefix string, values ...string) error {
		t.Helper()
		return p2pctl(newHost, lostImagesCommand(t, n, prefix, values...)...)
	}
	crane := func(h *netfarm.Host, args ...string) error {
		_, err := h.Run(w.ctx, netfarm.Spec{Args: append([]string{w.programs.crane}, args...)})
		return err
	}
	file := func(name string) string { return filepath.Join(w.farm.Dir(), name) }

	old := start(oldHost, "", oldHost)
	serverToken, err := oldHost.JoinToken(w.ctx, true)
	must(err)
	agentToken, err := oldHost.JoinToken(w.ctx, false)
	must(err)
	agent := start(agentHost, agentToken, oldHost, newHost)
	must(netfarm.WaitFarm(w.ctx, old, agent))
	awaitCatalog(t, old, agent)

	digests := map[string]string{}
	for i, name := range []string{
		"backup", "cached", "docker", "crane", "same", "untagged", "new", "moved",
		"good-1", "faulty-1", "good-2", "faulty-2",
	} {
		image := w.image(t, w.hub, "library/app", name,
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(70+uint64(i), mib)})
		digests[name] = image.Digest.String()
	}
	push := func(h *netfarm.Host, name, tag string) error {
		return crane(h, "copy", "127.0.0.1:5000/library/app:"+name, local+":"+tag)
	}
	rollBack := func(tag, good, faulty string) {
		must(push(oldHost, good, tag))
		must(push(oldHost, faulty, tag))
		must(crane(agentHost, "pull", local+":"+tag, file("pulled.tar")))
		must(p2pctl(oldHost, "rollback", app+":"+tag))
	}
	importImage := func(repo string, seed uint64) (digest string) {
		image := w.image(t, w.hub, repo, "1",
			images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(seed, mib)})
		must(os.WriteFile(file("import.tar"), testfarm.LayoutOf(t, image, "docker.io/"+repo+":1").Tar(t), 0o600))
		must(p2pctl(oldHost, "image", "import", file("import.tar"), "--replace"))
		return image.Digest.String()
	}

	must(push(oldHost, "backup", "backup"))
	must(push(oldHost, "moved", "moved"))
	rollBack("rolled-back", "good-1", "faulty-1")
	digests["saved"] = importImage("library/saved", 90)
	importImage("library/saved", 91)
	must(p2pctl(oldHost, "backup", file("backups")))

	// Only the catalog backup contains the following changes.
	for _, tag := range []string{"cached", "docker", "crane", "same", "untagged"} {
		must(push(oldHost, tag, tag))
	}
	must(push(oldHost, "backup", "moved"))
	rollBack("rolled-back-later", "good-2", "faulty-2")
	must(p2pctl(oldHost, "rollback", "saved:1"))
	importImage("library/lost", 92)
	must(crane(oldHost, "delete", local+":untagged"))
	must(crane(agentHost, "pull", local+":cached", file("pulled.tar")))
	must(crane(agentHost, "manifest", local+":same"))
	must(p2pctl(oldHost, "catalog", "backup", file("catalog.backup")))

	old.Kill()
	start(newHost, serverToken, newHost, agentHost)
	must(p2pctl(newHost, "catalog", "restore", "--force", file("catalog.backup")))
	must(process.Poll(w.ctx, func(context.Context) error { return crane(agentHost, "ls", local) }))
	if err := push(agentHost, "new", "crane"); !strings.Contains(fmt.Sprint(err), "503") {
		t.Errorf("push to a lost tag while the old server may return = %v; want status 503", err)
	}

	must(step(1, "node rm", oldHost.Name()))

	if err := step(2, "backup", file("backups")); err == nil || !strings.Contains(printed, "missing ") {
		t.Errorf("backup of a farm with lost images = %v; want a list of the missing images", err)
	}
	if err := step(2, "restore", file("backups")); err == nil || !strings.Contains(printed, "still lost: ") {
		t.Errorf("restore with an outdated backup = %v; want a list of the lost images", err)
	}

	must(process.Poll(w.ctx, func(context.Context) error { // the catalog takes a moment to drop the old server
		return push(agentHost, "new", "crane")
	}))
	must(docker.Pull(w.ctx, "app:new"))
	_, err = docker.CLI(w.ctx, "tag", "app:new", local+":docker")
	must(err)
	_, err = docker.CLI(w.ctx, "push", local+":docker")
	must(err)
	must(push(agentHost, "same", "same"))

	// The two replaced images, the untagged image and the later import are still lost.
	err = step(2, "restore", file("backups"))
	lost := regexp.MustCompile(`still lost: (\S+)`).FindAllStringSubmatch(printed, -1)
	if err == nil || len(lost) != 4 {
		t.Fatalf("restore = %v, with %d lost images; want an error and 4", err, len(lost))
	}
	for _, image := range lost {
		must(step(2, "image rm", image[1]))
	}
	must(step(2, "restore", file("backups")))
	must(p2pctl(newHost, "image", "prune"))

	must(crane(agentHost, "validate", "--remote", "127.0.0.1:5000/library/lost:1")) // from the upstream
	agent.Kill()
	for ref, name := range map[string]string{
		local + ":backup":                "backup",
		local + ":moved":                 "backup",
		local + ":cached":                "cached",
		local + ":crane":                 "new",
		local + ":docker":                "new",
		local + ":same":                  "same",
		local + ":rolled-back":           "good-1",
		local + ":rolled-back-later":     "good-2",
		"127.0.0.1:5000/library/saved:1": "saved",
	} {
		must(crane(newHost, "validate", "--remote", ref))
		got, err := newHost.Run(w.ctx, netfarm.Spec{Args: []string{w.programs.crane, "digest", ref}})
		must(err)
		if !strings.Contains(got, digests[name]) {
			t.Errorf("%s resolves to %s; want %s (%s)", ref, got, digests[name], name)
		}
	}
}

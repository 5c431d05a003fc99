//go:build system

package deb

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/systemtest"
)

// rotate.yml replaces the tokens while clients push, pull and deploy. No request fails, and no pin or block lapses
// (P7). Afterwards, the farm rejects the old tokens (P12).
func TestAnsibleRotatesTokensInService(t *testing.T) {
	systemtest.OnlyLong(t, "the farm tests of package trust cover the rotation")
	tools := requireAnsible(t)
	t.Parallel()

	const install = "ansible-playbook -i inventory.yml packaging/ansible/install.yml"
	rotate := strings.TrimSpace(docpage.Read(t, filepath.Join(root, "docs/ansible.md")).Take("rotate.yml"))

	hosts := newHosts(t, "a", "b", "c", "agent")
	a := hosts[0]
	c := hosts[2]
	agent := hosts[3]
	dockerHub := startDockerHub(t, hosts...)
	for _, h := range hosts {
		h.run("echo " + h.Name() + " >/etc/hostname && hostname --file /etc/hostname")
		h.run(startDocker)
	}

	control := newController(t, tools, hosts)
	control.write(t, "inventory.yml", fmt.Sprintf("pullonce_servers: {hosts: {%s: , %s: , %s: }}\n"+
		"pullonce_agents: {hosts: {%s: }}\nall: {vars: {pullonce_p2pengine: true, "+
		"pullonce_config: {upstreams: {docker.io: {tag_ttl: 1s}}}}}\n",
		a.Addr(), hosts[1].Addr(), c.Addr(), agent.Addr()))
	control.run(t, "cp "+packages+"/pullonce_1_*.deb bin; "+install+"; cp -r pullonce-tokens old-tokens")

	pinned := addImage(t, dockerHub, "library/app", "1", 1)
	blocked := addImage(t, dockerHub, "library/bad", "1", 2)
	a.until("", "p2pctl pin app:1 && p2pctl image block bad@"+blocked.Digest.String()+" --reason test")
	addImage(t, dockerHub, "library/app", "1", 3)
	versions := []*images.Image{
		addImage(t, dockerHub, "library/web", "1", 4), addImage(t, dockerHub, "library/web", "2", 5),
	}

	clients := map[string]func(int) error{
		"deploy": func(i int) error { return deployDuringRotation(a, c, versions[i%2]) },
	}
	for _, h := range []*host{hosts[1], agent} {
		clients["pull on "+h.Name()] = h.repeatable(fmt.Sprintf(pullPinnedAndBlocked, pinned.Config.Digest))
		clients["push on "+h.Name()] = h.repeatable(pushAndPull)
	}

	systemtest.WhileRepeating(t, clients, func() {
		// The first run stops halfway, with the old tokens still valid.
		control.mustFail(t, "have not switched", rotate+" --limit "+a.Addr().String())
		control.mustRejectTokens(t, install, "pullonce-tokens")
		successor := readFile(t, control.path("pullonce-tokens/successor/server.token"))

		control.run(t, rotate+" --skip-tags finish; test -s pullonce-tokens/successor/ca-bundle.pem")
		control.run(t, rotate+"; test ! -e pullonce-tokens/successor")
		if readFile(t, control.path("pullonce-tokens/server.token")) != successor {
			t.Error("the control node's server token differs from the first run's; want the same token")
		}
	})

	checkRollingSwitch(t, hosts)
	if out := control.run(t, install); strings.Count(out, " changed=0 ") != len(hosts) {
		t.Errorf("install after the rotation made changes; want changed=0 for all hosts:\n%s", out)
	}

	// A host without any memory of the rotation can join only with a new token.
	join := func(file, flags string) string {
		agent.write("/root/token", readFile(t, control.path(file)))
		return agent.run("systemctl stop p2pd; rm -rf /var/lib/p2pd/* /etc/p2pd/token; " +
			"p2pctl join " + a.Addr().String() + flags + " --token-file /root/token 2>&1; echo exit code $?")
	}
	for file, flags := range map[string]string{"old-tokens/agent.token": "", "old-tokens/server.token": " --server"} {
		if out := join(file, flags); strings.Contains(out, "exit code 0") || !strings.Contains(out, "another farm") {
			t.Errorf("join with %s printed:\n%s\nwant the token to be rejected", file, out)
		}
	}
	if out := join("pullonce-tokens/agent.token", ""); !strings.Contains(out, "exit code 0") {
		t.Errorf("join with the new token printed:\n%s\nwant exit code 0", out)
	}
}

// pullPinnedAndBlocked checks that Docker gets the image with the ID %s for app:1, and that the node withholds bad:1.
const pullPinnedAndBlocked = `set -ex
docker pull -q app:1
test "$(docker image inspect --format '{{.Id}}' app:1)" = %s
docker rmi app:1
test "$(curl -sS -o /dev/null -w '%%{http_code}' http://127.0.0.1:5000/v2/library/bad/manifests/1)" = 403`

// pushAndPull pushes a new image, and pulls it by its tag.
const pushAndPull = `set -ex
image=127.0.0.1:5000/farm.internal/team/$(hostname):latest
date +%N >/root/content
id=$(tar -c -C /root content | docker import - $image)
docker push -q $image
docker rmi $image
docker pull -q $image
test "$(docker image inspect --format '{{.Id}}' $image)" = "$id"
docker rmi $image`

// repeatable returns a function that runs script. Unlike run, it can be called from any goroutine.
func (h *host) repeatable(script string) func(int) error {
	return func(int) error {
		_, err := h.machine.Run(h.ctx, script)
		return err
	}
}

// deployDuringRotation deploys an image from the last server until that has its new token, and then from the first.
// Exit code 3 means that a host was restarting.
func deployDuringRotation(first, last *host, image *images.Image) error {
	hasSwitched := func() bool { return last.repeatable(`grep -q '\..*\..*\.' /etc/p2pd/token`)(0) == nil }
	deploy := "p2pctl warm web:stable@" + image.Digest.String() + " --engine --pin --timeout 2m || [ $? = 3 ]"
	if !hasSwitched() {
		if err := last.repeatable(deploy)(0); err == nil || !hasSwitched() {
			return err
		}
	}
	return first.repeatable(deploy)(0)
}

// checkRollingSwitch checks that each node had opened the rotation before the next host got its token.
func checkRollingSwitch(t *testing.T, hosts []*host) {
	t.Helper()
	for i, h := range hosts[1:] {
		written := strings.TrimSpace(h.run("stat -c %.6Y /etc/p2pd/token"))
		since := strings.TrimSpace(hosts[i].run("stat -c %.6Y /etc/p2pd/token"))
		log := hosts[i].run("journalctl -u p2pd --no-pager --since @" + since + " --until @" + written)
		if !strings.Contains(log, "node is serving") {
			t.Errorf("log of %s before %s got its token:\n%s\nwant a completed restart", hosts[i].Name(), h.Name(), log)
		}
	}
}

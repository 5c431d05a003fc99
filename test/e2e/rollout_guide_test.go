//go:build system

package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const webService = `version: "2.4"
services:
  web: {image: "team/web:stable", network_mode: none, cgroup_parent: %q, stop_grace_period: 1s}
`

// A guideRunner runs the examples in docs/rollouts.md on a server, deploying to web hosts that run Docker.
type guideRunner struct {
	*engineFarm
	web []*engineHost
	dir string // working directory; contains a subdirectory with a Compose file for each web host
	env []string
}

func (f *engineFarm) newGuideRunner(web []*engineHost) *guideRunner {
	ansible := systemtest.Tool("ansible/bin")
	needs.Program(f.t, filepath.Join(ansible, "ansible-playbook"))
	r := &guideRunner{engineFarm: f, web: web, dir: f.t.TempDir()}

	var inventory strings.Builder
	for _, h := range web {
		r.write(h.Name()+"/docker-compose.yml", fmt.Sprintf(webService, h.Cgroup()))
		r.write(h.Name()+"/.env", "DOCKER_HOST=unix://"+h.flags[1])
		fmt.Fprintf(&inventory, "%s ansible_connection=local ansible_python_interpreter=%s/python3\n",
			h.Name(), ansible)
	}
	r.write("inventory", "[web]\n"+inventory.String())

	path := []string{filepath.Dir(f.programs.p2pctl), filepath.Dir(f.programs.p2pd), os.Getenv("PATH"), ansible}
	r.env = []string{"PATH=" + strings.Join(path, ":"), "ANSIBLE_INVENTORY=inventory", "LC_ALL=C.UTF-8"}
	return r
}

// write creates a file in the working directory. It replaces "docker compose" with "docker-compose", because Debian
// ships Compose only as a standalone program. The test already runs as root, so it omits sudo.
func (r *guideRunner) write(name, text string) {
	path := filepath.Join(r.dir, name)
	r.must(os.MkdirAll(filepath.Dir(path), 0o755))
	text = strings.NewReplacer("sudo ", "", "docker compose", "docker-compose").Replace(text)
	r.must(os.WriteFile(path, []byte(text), 0o644))
}

// run runs commands and checks that the output contains every string in want. If commands is a terminal transcript,
// only its first line is run.
func (r *guideRunner) run(commands string, want ...string) {
	r.t.Helper()
	if transcript, hasPrompt := strings.CutPrefix(commands, "$ "); hasPrompt {
		commands, _, _ = strings.Cut(transcript, "\n")
	}
	r.write("script", "cd "+r.dir+"\n"+commands)

	server := r.leader()
	out, err := server.Run(r.ctx, netfarm.Spec{
		Args: []string{"sh", "-e", filepath.Join(r.dir, "script")},
		Env:  append([]string{"P2PCTL_ADDRESS=unix://" + server.AdminSocket()}, r.env...),
	})
	if err != nil {
		r.t.Fatalf("script %q failed: %v\n%s", commands, err, out)
	}

	for _, text := range want {
		if !strings.Contains(out, text) {
			r.t.Errorf("output of %s:\n%s\nwant it to contain %q", commands, out, text)
		}
	}
}

// onWebHosts runs commands in the directory of each web host.
func (r *guideRunner) onWebHosts(commands string, want ...string) {
	r.t.Helper()
	for _, h := range r.web {
		r.run("cd "+h.Name()+"\n"+commands, want...)
	}
}

func (r *guideRunner) wantContainers(image *images.Image) {
	r.t.Helper()
	for _, h := range r.web {
		docker := "docker --host unix://" + h.flags[1]
		r.run(docker+" inspect --format {{.Image}} $("+docker+" ps --quiet)", image.Config.Digest.String())
	}
}

// runRolloutGuide runs the examples in docs/rollouts.md on the given hosts. Before returning, it removes the examples'
// containers and unpins team/web:stable.
func (f *engineFarm) runRolloutGuide(web ...*engineHost) {
	page := docpage.Read(f.t, "../../docs/rollouts.md")
	r := f.newGuideRunner(web)
	v1 := f.newVersion(11)
	v2 := f.newVersion(12)
	v3 := f.newVersion(13)
	publish := func(image *images.Image) { f.put(f.t, f.hub, webRepo, "stable", image) }

	publish(v1)
	r.run(page.Next("p2pctl pin"), v1.Digest.String())
	publish(v2)
	r.run(page.Next("p2pctl warm"), "is pinned at "+v2.Digest.String()+" until you run p2pctl unpin")
	compose := page.Next("docker compose")
	r.onWebHosts(compose)
	r.wantContainers(v2)

	publish(v3)
	r.write("web.yaml", strings.Replace(page.Next("hosts: web"), "/srv/web", r.dir+"/{{ inventory_hostname }}", 1))
	r.run(page.Next("ansible-playbook"))
	r.wantContainers(v3)
	page.Next("kubectl") // test/kube runs this example
	r.run(page.Next("image inspect"), "CONTAINERS RUN", v3.Digest.Hex()[:12])

	r.run(page.Next("p2pctl rollback"))
	r.onWebHosts(compose)
	r.wantContainers(v2)
	r.onWebHosts("docker compose down")
	r.run("p2pctl unpin team/web:stable")

	r.run(page.Next("--keep"), "until it is no longer kept warm", "KEPT WARM", "stable is no longer kept warm")
	r.write("p2pd.yaml", page.Next("keep:"))
	r.run("p2pctl config check p2pd.yaml")

	f.put(f.t, f.hub, "team/source", "1", v1)
	r.run(f.programs.crane + " copy 127.0.0.1:5000/team/source:1 127.0.0.1:5000/farm.internal/team/web:v2")
	byDigest := strings.Replace(page.Next("farm.internal"), "9c1e55", v1.Digest.Hex()[:6], 1)
	r.run(byDigest, "is pinned at "+v1.Digest.String())
	page.Done()
}

//go:build system

package e2e

import (
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"
	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

const ciPassword = "a-long-password"

// A ciHost is a server with Docker that runs the examples in docs/ci.md.
type ciHost struct {
	*shell
	page   *docpage.Page
	docker *netfarm.Docker
	runner *netfarm.Host // CI runner, which does not run a node
}

// Every code example in docs/ci.md must work, unless the page marks it as untested.
func TestCIGuideExamplesWork(t *testing.T) {
	systemtest.OnlyLong(t, "TestContainerPortAllowsOnlyLocalClients covers the container port")
	t.Parallel()
	c := newCIHost(t)
	c.page.Take("10.0.0.21:5020")      // the rootless Docker example is untested
	c.page.Take("kind create cluster") // the kind example is untested
	c.page.Take("mirrorService")       // test/kube runs this example
	c.page.Take("ufw allow")           // test/deb runs this example

	c.run("p2pctl setup docker --containers --dry-run", `^\+registry.container_port`, `^\+.*"registry-mirrors"`)
	c.run(c.page.Take("setup docker --containers"), "^6 files changed")
	c.pullInsideDocker()
	mirrorConfig := c.page.Take("buildkitd.toml;")
	volumes := c.configureRunner(mirrorConfig)
	c.pullWithRunnerFiles(volumes)
	c.deploy()

	config := mirrorConfig + c.page.Take("ca = ")
	create := c.page.Take("buildx create")
	build := c.page.Take("buildx build")
	c.page.Done()

	t.Run("BuildKit", func(t *testing.T) {
		systemtest.OnlyLong(t, "the Docker-in-Docker example covers the container port")
		c.t = t
		c.buildTwice(config, create, build)
		c.buildWithRunnerFile(volumes)
	})
}

func newCIHost(t *testing.T) *ciHost {
	t.Helper()
	w := newWorld(t, filepath.Join(docker26, "dockerd"), systemtest.Tool("docker-29/dockerd"), "runc")
	ghcr := w.upstream(t, "ghcr", hub.Config{}, netfarm.OneName("ghcr.io"))
	w.image(t, ghcr, "org/app", "1", images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(4, 4096)})
	hosts := w.hosts(t, "h", 2)
	h := hosts[0]
	h.UsePrograms(docker26)

	for _, name := range []string{"server-1.lan", "server-2.lan", "server-3.lan", "farm.internal"} {
		w.names[name] = h.Addr()
	}
	onAll(t, hosts, func(_ int, h *netfarm.Host) error { return h.Resolve(w.names) })
	c := &ciHost{shell: newShell(t, w, h, "docker"), page: docpage.Read(t, "../../docs/ci.md"), runner: hosts[1]}

	c.write("p2pd.yaml", c.page.Take("# p2pd.yaml")+fmt.Sprintf(`data_dir: %s/data
admin: {socket: %s}
cache: {min_free: 1MiB}
hosted: {min_free: 1MiB, anonymous_writes: true}
`, h.Dir(), h.AdminSocket()))
	c.run("mkfifo restart stopped")
	_, err := h.Start(w.ctx, netfarm.Spec{Name: "p2pd", OwnPIDs: true, Args: []string{
		"sh", "-c", `while :; do "$0" --config p2pd.yaml & cat restart; kill $!; wait; echo >stopped; done`,
		w.programs.p2pd,
	}})
	must(t, err)
	c.docker, err = h.StartDockerdWithBridge(w.ctx)
	must(t, err)

	c.program("p2pctl", `P2PD_CONFIG=$HOME/p2pd.yaml exec `+w.programs.p2pctl+` --socket `+h.AdminSocket()+` "$@"`)
	c.program("systemctl", fmt.Sprintf(`case $* in
"reload docker") kill -HUP %d ;;
"try-restart p2pd") echo >restart; cat stopped; until p2pctl node ls; do PATH=$REAL sleep 0.1; done ;;
*) exit 1 ;;
esac`, c.docker.PID()))
	c.program("install", `PATH=$REAL exec install "$@"`)

	// Wrap the docker command to adapt the examples to the test environment:
	//   - Mount this machine's binaries, because the mock docker:dind image contains none.
	//   - Use a custom network, to cover the case in which the inner Docker reuses the subnet of docker0.
	//   - Set the cgroup parent, so that buildx starts its container inside the host's cgroup.
	c.program("docker", fmt.Sprintf(`case $* in
run*) shift; set -- run --network jobs -v /usr:/usr:ro -v %s:/opt:ro "$@" ;;
"buildx create"*) set -- "$@" --driver-opt cgroup-parent=%s ;;
esac
PATH=$REAL DOCKER_HOST=unix://%s exec docker "$@"`, docker26, h.Cgroup(), c.docker.Socket()))

	c.until("p2pctl node ls")
	return c
}

func (s *shell) write(name, text string) {
	s.t.Helper()
	must(s.t, os.WriteFile(filepath.Join(s.h.Dir(), name), []byte(text), 0o644))
}

// publish runs script and adds an image containing the resulting files to the mock Docker Hub.
func (s *shell) publish(repo, tag, script string, entrypoint ...string) {
	s.t.Helper()
	write := func(w io.Writer) error {
		cmd := exec.CommandContext(s.w.ctx, "sh", "-ec", script+"; tar -c .")
		cmd.Dir = s.t.TempDir()
		cmd.Stdout = w
		return cmd.Run()
	}
	spec := images.Spec{Compression: images.GzipStored, Layers: []images.Layer{{Write: write}}, Entrypoint: entrypoint}
	s.w.image(s.t, s.w.hub, repo, tag, spec)
}

// publishBuildKit adds the image that buildx runs to the mock Docker Hub. Its runc is fake: BuildKit requires the file,
// but runs it only for RUN instructions.
func (s *shell) publishBuildKit() {
	s.t.Helper()
	programs := systemtest.Tool("buildkit")
	needs.Program(s.t, filepath.Join(programs, "buildkitd"))
	s.publish("moby/buildkit", "buildx-stable-1", "mkdir tmp bin; cp "+programs+"/* bin; ln -s buildctl bin/runc",
		"buildkitd")
}

// pullInsideDocker pulls an image using Docker-in-Docker. Containers have no route to Docker Hub, so the pull can only
// succeed through the node.
func (c *ciHost) pullInsideDocker() {
	c.publish("library/docker", "dind", "mkdir tmp; ln -s usr/bin usr/sbin usr/lib usr/lib64 .",
		"env", "PATH=/opt:/usr/sbin:/usr/bin", "dockerd", "--iptables=false", "--storage-driver=vfs")
	c.w.image(c.t, c.w.hub, "library/alpine", "3",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(1, mib)})
	c.run("docker network create jobs")

	start := strings.TrimSpace(c.page.Take("docker:dind"))
	for image, flags := range map[string]string{
		"alpine:3": "",
		"172.17.0.1:5020/docker.io/library/alpine:3": " --insecure-registry 172.17.0.1:5020",
	} {
		c.run(start + flags)
		c.until("docker logs dind; docker inspect --format '{{.State.Status}}' dind", "API listen on|^exited$")
		c.run("docker logs --tail 10 dind; docker exec dind docker pull " + image + "; docker rm --force dind")
	}
}

// configureRunner creates the runner's three files. It returns the volumes of the GitLab example, as a map from each
// file's path on the runner to its path in the container.
func (c *ciHost) configureRunner(buildkitConfig string) map[string]string {
	c.run("PATH=$REAL; mkdir pullonce-ci")
	c.write("pullonce-ci/daemon.json", c.page.Take("default-address-pools"))
	c.write("pullonce-ci/buildkitd.toml", buildkitConfig)
	c.write("pullonce-ci/hosts.toml", c.page.Take(`"referrers"`))

	var config struct {
		Runners struct{ Docker struct{ Volumes []string } }
	}
	must(c.t, toml.Unmarshal([]byte(c.page.Take("[runners.docker]")), &config))

	volumes := map[string]string{}
	for _, volume := range config.Runners.Docker.Volumes {
		source, target, _ := strings.Cut(strings.TrimSuffix(volume, ":ro"), ":")
		volumes[c.h.Dir()+strings.TrimPrefix(source, "/etc")] = target
	}
	return volumes
}

// pullWithRunnerFiles starts Docker-in-Docker with the runner's volumes and without mirror options, and pulls images.
func (c *ciHost) pullWithRunnerFiles(volumes map[string]string) {
	mounts := []string{systemtest.Tool("docker-29") + ":/docker29:ro"}
	for source, target := range volumes {
		mounts = append(mounts, source+":"+target+":ro")
	}
	start := "docker run --detach --privileged --name dind -v " + strings.Join(mounts, " -v ")

	const docker29 = "--entrypoint env docker:dind PATH=/docker29:/usr/sbin:/usr/bin " +
		"dockerd --iptables=false --ip6tables=false --storage-driver=native --feature containerd-snapshotter"
	for engine, names := range map[string][]string{
		"docker:dind": {"alpine:3"},
		docker29:      {"alpine:3", "ghcr.io/org/app:1"},
	} {
		c.run(start + " " + engine)
		c.until("docker logs dind; docker inspect --format '{{.State.Status}}' dind", "API listen on|^exited$")
		for _, name := range names {
			c.run("docker logs --tail 10 dind; docker exec dind /docker29/docker pull " + name)
		}
		c.run("docker rm --force dind")
	}
}

// deploy runs the example CI jobs on the runner to deploy two versions and then roll back.
func (c *ciHost) deploy() {
	c.until("p2pctl user ls") // wait for the catalog to bootstrap
	c.write("rules.yaml", c.page.Take("allow: deploy"))
	commands := strings.Replace(c.page.Take("user add ci"), "# add the rules below to this file",
		"; cp rules.yaml permissions.yaml", 1)
	c.run("echo " + ciPassword + " | {\n" + commands + "}")

	_, err := c.h.StartP2pengine(c.w.ctx, systemtest.Program(c.t, "./cmd/p2pengine"), "--engine-socket",
		c.docker.Socket())
	must(c.t, err)

	type job struct{ Script []string }
	var pipeline struct {
		Variables map[string]string
		Deploy    job
		RollBack  job `yaml:"roll-back"`
	}
	must(c.t, yaml.Unmarshal([]byte(c.page.Take(".gitlab-ci.yml")), &pipeline))

	runner := newShell(c.t, c.w, c.runner, "docker")
	runner.program("p2pctl", `exec `+c.w.programs.p2pctl+` "$@"`)
	runner.program("ansible-playbook", "")
	runner.run("PATH=$REAL; mkdir deploy; cp " + c.h.Dir() + "/farm-ca.crt deploy")

	variables := []string{"export", "P2PCTL_PASSWORD=" + ciPassword}
	for name, value := range pipeline.Variables {
		variables = append(variables, name+"="+value)
	}
	runJob := func(j job, want *images.Image) {
		runner.run(strings.Join(variables, " ") + "\n" + strings.Join(j.Script, "\n"))
		c.run("docker image inspect team/web@" + want.Digest.String())
		c.until("docker pull team/web:stable", want.Digest.String())
	}
	version := func(seed uint64) *images.Image {
		spec := images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(seed, 4096)}
		return c.w.image(c.t, c.w.hub, "team/web", "stable", spec)
	}

	first := version(2)
	runJob(pipeline.Deploy, first)
	runJob(pipeline.Deploy, version(3))
	runJob(pipeline.RollBack, first)

	// After exit code 3, a job restarts the containers and then reports that code.
	runner.program("ansible-playbook", "echo restarted")
	for _, j := range []job{pipeline.Deploy, pipeline.RollBack} {
		runner.write("job.sh", strings.Join(j.Script, "\n"))
		for code, want := range map[int]string{1: `\Acode 1$`, 3: `\Arestarted\ncode 3$`} {
			runner.program("p2pctl", fmt.Sprint("exit ", code))
			runner.run("sh -e job.sh || echo code $?", want)
		}
	}
}

// buildTwice builds an image, prunes the builder's local cache, and rebuilds the image from the cache in the farm.
func (c *ciHost) buildTwice(config, create, build string) {
	buildx := needs.Program(c.t, systemtest.Tool("buildx/docker-buildx"))
	c.publishBuildKit()
	c.write("buildkitd.toml", config)
	c.run("PATH=$REAL; mkdir -p app .docker/cli-plugins; cp farm-ca.crt app; ln -s " + buildx + " .docker/cli-plugins")
	c.write("app/Dockerfile", "FROM alpine:3\nCOPY Dockerfile /\n")
	c.run(create)
	// Add farm.internal to the builder container's /etc/hosts, because the host has no DNS server.
	c.run(`echo 172.17.0.1 farm.internal >>"$(docker inspect --format '{{.HostsPath}}' $(docker ps --quiet))"`)

	build = "cd app; FARM_PASSWORD=" + ciPassword + "\n" + build
	c.run(build, `COPY Dockerfile /\n#\d+ DONE`)

	c.run("docker buildx prune --all --force; docker rmi app")
	// Accept a digest in place of CACHED, which BuildKit omits if it has already started downloading the cached layers.
	c.run(build, `importing cache manifest from farm.internal:5443`, `COPY Dockerfile /\n#\d+ (CACHED|sha256:)`)
	c.run("docker buildx rm")
}

// buildWithRunnerFile builds an image with a builder that has only the runner's default configuration. The builder has
// no route to Docker Hub.
func (c *ciHost) buildWithRunnerFile(volumes map[string]string) {
	source := c.h.Dir() + "/pullonce-ci/buildkitd.toml"
	c.run("PATH=$REAL; install -D " + source + " " + strings.Replace(volumes[source], "/root/", "", 1))

	c.run("docker buildx create --use --bootstrap --driver docker-container")
	c.run("cd app; docker buildx build .", `COPY Dockerfile /\n#\d+ DONE`)
	c.run("docker buildx rm")
}

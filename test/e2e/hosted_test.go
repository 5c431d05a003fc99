//go:build system

package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/docpage"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
	"github.com/pullonce/pullonce/test/testsize"
)

const (
	// nodePrefix starts the name under which anonymous clients reach hosted images without any configuration.
	nodePrefix = "127.0.0.1:5000/farm.internal"
	// guideImage is the image in the examples of docs/hosted.md, without the registry name.
	guideImage    = "team/app:1"
	alicePassword = "a-long-password"
)

// A guideClient runs one client's commands from docs/hosted.md. Its scripts refer to the hosted image as guideImage.
type guideClient struct {
	*shell
	name          string
	load          string // copies the image $SOURCE from Docker Hub to the local name that push expects
	login, logout string
	push          string // empty if the client cannot push with credentials
	pull          string // pulls with credentials
	anonymousPull string // is the same as pull if empty
	publicPull    string // pulls a public image without credentials; is the same as anonymousPull if empty
	inspect       string // prints the diff IDs of the pulled image, whose configuration has the digest $CONFIG
}

// A guideFarm is a farm with the default access settings, on which an operator follows docs/hosted.md.
type guideFarm struct {
	*world
	t     *testing.T
	page  *docpage.Page
	hosts []*netfarm.Host
	// The guide's commands and files that several hosts use.
	setup, dockerPush, addPuller, dockerPull, hostsTOML, ctr string
}

// Each client in docs/hosted.md must be able to log in, push, and pull what another client pushed. Without credentials,
// it can pull only public images (P12). test/deb covers Docker with the registry proxy. By default, each client pulls
// the images of one other client; make test-long checks all pairs, and adds Docker 26 and BuildKit.
func TestPushedImagesAreAvailableOnOtherHosts(t *testing.T) {
	t.Parallel()
	docker29 := systemtest.Tool("docker-29")
	w := newWorldWithTimeout(t, testsize.Pick(testLimit, 3*testLimit), "dockerd", "docker", "containerd", "ctr",
		"podman", "buildah", "skopeo", docker26+"/dockerd", docker29+"/dockerd")
	f := newGuideFarm(t, w, testsize.Pick(3, 5))

	tools := f.newShell(0, "containers", "")
	newest := f.newShell(1, "containerd", docker29)
	oldest := f.newShell(2, "containerd", "")
	f.addUser(tools)

	docker20, oldDocker := f.docker("Docker 20.10", oldest, dockerMirror, true)
	_, newDocker := f.docker("Docker 29", newest, dockerMirror, false)
	containerd1, oldCtr := f.containerd("containerd 1.6", oldest)
	oldCtr.push = ""
	_, newCtr := f.containerd("containerd 2", newest)
	podman, buildah, skopeo := f.containersTools(tools)
	clients := []guideClient{podman, newDocker, skopeo, oldDocker, f.crane(tools), newCtr, buildah, oldCtr}

	if testsize.Long() {
		containerdStore := maps.Clone(dockerMirror)
		containerdStore["features"] = map[string]bool{"containerd-snapshotter": true}
		classicStore := maps.Clone(dockerMirror)
		classicStore["cgroup-parent"] = f.hosts[4].Cgroup()

		_, withContainerd := f.docker("Docker 26, containerd store", f.newShell(3, "containerd", docker26),
			containerdStore, false)
		_, classic := f.docker("Docker 26", f.newShell(4, "containerd", docker26), classicStore, true)
		clients = append(clients, withContainerd, classic)
	}

	f.checkClients(clients)
	if testsize.Long() {
		f.checkBuilder(clients[len(clients)-1])
	}

	f.checkPuller(tools, oldDocker, newDocker)

	w.image(t, w.hub, "library/app", "1",
		images.Spec{Docker: true, Compression: images.Gzip, Layers: images.RandomLayers(61, 2048)})
	w.checkArchives(t, f.hosts, docker20, containerd1)
}

// newGuideFarm starts a server on the first host, and agents on the others.
func newGuideFarm(t *testing.T, w *world, size int) *guideFarm {
	t.Helper()
	page := docpage.Read(t, "../../docs/hosted.md")
	f := &guideFarm{
		world:      w,
		t:          t,
		page:       page,
		hosts:      w.hosts(t, "h", size),
		setup:      page.Take("setup --hosted"),
		dockerPush: page.Take("docker login"),
		addPuller:  page.Take("user add puller"),
		dockerPull: page.Take("docker pull"),
		hostsTOML:  docpage.Read(t, "../../docs/containerd.md").Take("/v2/farm.internal"),
		ctr:        docpage.Read(t, "../../docs/containerd.md").Take("ctr images"),
	}

	for _, h := range f.hosts { // like the package, let setup share a certificate with the node
		etc, err := h.CopyEtc(w.ctx)
		must(t, err)
		dir := filepath.Join(etc, "p2pd")
		must(t, errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o750), os.Chmod(dir, 0o750|os.ModeSetgid)))
	}

	env := []string{"P2PD_HOSTED_ANONYMOUS_WRITES=false"}
	nodes := make([]*netfarm.Node, size)
	nodes[0] = w.nodes(t, f.hosts[:1], "", env...)[0]
	token, err := f.hosts[0].JoinToken(w.ctx, false)
	must(t, err)
	onAll(t, f.hosts[1:], func(i int, h *netfarm.Host) (err error) {
		spec := netfarm.NodeSpec{Program: w.programs.p2pd, Seeds: f.hosts[:1], Token: token, Env: env}
		nodes[1+i], err = h.StartNode(w.ctx, spec)
		return err
	})

	must(t, netfarm.WaitFarm(w.ctx, nodes...))
	awaitCatalog(t, nodes[0])
	return f
}

// newShell returns a shell on host i, which takes its engines from programs. It runs the guide's setup command before
// any engine is installed, so that the command adds only the name and the certificate. test/deb covers the rest.
func (f *guideFarm) newShell(i int, engine, programs string) *shell {
	f.hosts[i].UsePrograms(programs)
	s := newShell(f.t, f.world, f.hosts[i], engine)
	delete(s.binds, "/etc/p2pd")
	s.run("echo " + alicePassword + " >password.txt\n" + f.setup)
	return s
}

func (f *guideFarm) addUser(server *shell) {
	server.run("exec <password.txt\n" + f.page.Take("p2pctl user add"))
	server.run("p2pctl user permissions - <<'END'\n" + f.page.Take("rules:") + "END")
}

// install writes a file from the guide, whose first line is a comment that contains the file's path.
func (s *shell) install(text string) {
	s.t.Helper()
	path := strings.Fields(text)[1]
	s.run(fmt.Sprintf("PATH=$REAL; mkdir -p %s; cat >%s <<'END'\n%sEND", filepath.Dir(path), path, text))
}

// lineWith returns the first line of block that contains text.
func (f *guideFarm) lineWith(block, text string) string {
	f.t.Helper()
	for line := range strings.Lines(block) {
		if strings.Contains(line, text) {
			return strings.TrimSpace(line)
		}
	}
	f.t.Fatalf("code block = %q; want a line that contains %q", block, text)
	return ""
}

// typePassword adapts a login command that would prompt for the password.
func typePassword(login string) string {
	return strings.Replace(login, " login ", " login --password-stdin ", 1) + " <password.txt"
}

func (f *guideFarm) docker(name string, s *shell, config map[string]any, classic bool) (*netfarm.Docker, guideClient) {
	daemon, err := s.h.StartDockerd(f.ctx, config)
	must(f.t, err)
	s.program("docker", fmt.Sprintf(`case $* in
"buildx create"*) set -- "$@" --driver-opt cgroup-parent=%s ;;
esac
PATH=$REAL DOCKER_HOST=unix://%s exec %s "$@"`, s.h.Cgroup(), daemon.Socket(), s.h.DockerCLI()))

	c := guideClient{
		shell:   s,
		name:    name,
		load:    "docker pull $SOURCE; docker tag $SOURCE app:1",
		login:   typePassword(f.lineWith(f.dockerPush, "login")),
		logout:  "docker logout farm.internal:5000",
		push:    f.lineWith(f.dockerPush, " tag ") + "\n" + f.lineWith(f.dockerPush, " push "),
		pull:    f.lineWith(f.dockerPull, " pull "),
		inspect: "docker image inspect farm.internal:5000/" + guideImage,
	}
	if classic {
		const anonymous = "localhost:5000/farm.internal/" + guideImage
		c.publicPull = "docker pull " + anonymous + "; docker tag " + anonymous + " farm.internal:5000/" + guideImage
	}
	return daemon, c
}

func (f *guideFarm) containerd(name string, s *shell) (*netfarm.Containerd, guideClient) {
	daemon, err := s.h.StartContainerd(f.ctx)
	must(f.t, err)
	s.program("ctr", `PATH=$REAL exec ctr --address `+daemon.Socket()+` "$@"`)
	s.install(f.hostsTOML)

	// The daemon of containerd 2 reads hosts.toml itself, and does not share the shell's mounts.
	commands := strings.ReplaceAll(f.ctr, "/etc/containerd", "$HOME/containerd")
	typed := strings.ReplaceAll(commands, "--user alice", "--user alice:"+alicePassword)
	return daemon, guideClient{
		shell:         s,
		name:          name,
		load:          "ctr images pull $SOURCE >/dev/null",
		push:          "ctr images tag $SOURCE farm.internal/" + guideImage + "\n" + f.lineWith(typed, " push "),
		pull:          f.lineWith(typed, " pull "),
		anonymousPull: strings.Replace(f.lineWith(commands, " pull "), "--user alice", "", 1),
		inspect:       "ctr content get $CONFIG",
	}
}

// containersTools returns the clients that share Podman's configuration. Each has its own store and credentials.
func (f *guideFarm) containersTools(s *shell) (podman, buildah, skopeo guideClient) {
	policy, err := os.ReadFile("/etc/containers/policy.json")
	must(f.t, err)
	must(f.t, os.WriteFile(filepath.Join(s.h.Dir(), "containers/policy.json"), policy, 0o644))

	const store = "--root $HOME/%[1]s/root --runroot $HOME/%[1]s/run --storage-driver vfs"
	for program, flags := range map[string]string{
		"podman":  store + " --tmpdir $HOME/podman/tmp --cgroup-manager cgroupfs --events-backend none",
		"buildah": store,
		"skopeo":  "",
	} {
		s.program(program,
			fmt.Sprintf(`PATH=$REAL REGISTRY_AUTH_FILE=$HOME/%[1]s.json exec %[1]s `+flags+` "$@"`, program))
	}

	s.run(f.setup, "podman uses the mirror")

	commands := docpage.Read(f.t, "../../docs/podman.md").Take("podman login")
	client := func(program string) guideClient {
		commands := strings.ReplaceAll(commands, "podman", program)
		return guideClient{
			shell:  s,
			name:   program,
			load:   fmt.Sprintf("%[1]s pull $SOURCE; %[1]s tag $SOURCE app:1", program),
			login:  typePassword(f.lineWith(commands, " login ")),
			logout: program + " logout farm.internal:5000",
			push:   f.lineWith(commands, " push "),
			pull:   f.lineWith(commands, " pull "),
		}
	}

	podman = client("podman")
	podman.pull += "; podman pull farm.internal/" + guideImage // the name that p2pengine creates
	podman.inspect = "podman image inspect farm.internal/" + guideImage

	buildah = client("buildah")
	buildah.inspect = "buildah inspect --type image farm.internal:5000/" + guideImage

	skopeo = client("skopeo")
	skopeo.load = ""
	skopeo.push = "skopeo copy docker://$SOURCE docker://farm.internal:5000/" + guideImage
	skopeo.pull = "skopeo copy docker://farm.internal:5000/" + guideImage + " dir:copy"
	skopeo.inspect = "skopeo inspect --config dir:copy"
	return podman, buildah, skopeo
}

func (f *guideFarm) crane(s *shell) guideClient {
	s.program("crane", `DOCKER_CONFIG=$HOME/crane exec `+f.programs.crane+` "$@"`)
	commands := f.page.Take("crane auth login")
	return guideClient{
		shell:   s,
		name:    "crane",
		load:    "crane pull localhost:5000/$SOURCE app.tar",
		login:   f.lineWith(commands, " login "),
		logout:  "crane auth logout farm.internal:5000",
		push:    f.lineWith(commands, " push "),
		pull:    f.lineWith(commands, " pull "),
		inspect: "PATH=$REAL tar -xOf app.tar $CONFIG",
	}
}

// A guidePush is a hosted image and the client that pushed it.
type guidePush struct {
	*images.Image
	path, by string
}

// do runs one of c's scripts for the given image.
func (c guideClient) do(image guidePush, script string, patterns ...string) error {
	ctx, cancel := context.WithTimeout(c.w.ctx, pullTime)
	defer cancel()

	variables := fmt.Sprintf("SOURCE=docker.io/%s CONFIG=%s\n", image.path, image.Config.Digest)
	return c.try(ctx, variables+strings.ReplaceAll(script, guideImage, image.path), patterns...)
}

func (c guideClient) wantPull(image guidePush, pull string) {
	c.t.Helper()
	if err := c.do(image, pull+"\n"+c.inspect, image.Layers[0].DiffID.String()); err != nil {
		c.t.Errorf("%s: pull of %s, pushed by %s: %v", c.name, image.path, image.by, err)
	}
}

// pushNew pushes an image whose layer the farm does not have yet to a repository under dir.
func (c guideClient) pushNew(dir string, seed uint64) guidePush {
	c.t.Helper()
	repo := fmt.Sprint(dir, "/app", seed)
	spec := images.Spec{Docker: true, Compression: images.Gzip, Layers: images.RandomLayers(seed, 256<<10)}
	image := guidePush{c.w.image(c.t, c.w.hub, repo, "1", spec), repo + ":1", c.name}

	if err := c.do(image, c.load+"\n"+c.push); err != nil {
		c.t.Fatalf("%s: push of %s: %v", c.name, image.path, err)
	}
	return image
}

func (f *guideFarm) checkClients(clients []guideClient) {
	var restricted, public []guidePush
	for i, c := range clients {
		if c.push == "" {
			continue
		}
		c.run(c.login)
		restricted = append(restricted, c.pushNew("team", uint64(100+i)))
		public = append(public, c.pushNew("public", uint64(200+i)))
		c.run(c.logout)
	}

	for i, c := range clients {
		anonymousPull := cmp.Or(c.anonymousPull, c.pull)
		next := (i + 1) % len(public)
		from, to := testsize.Pick(next, 0), testsize.Pick(next+1, len(public))

		if err := c.do(restricted[next], anonymousPull); !systemtest.IsAccessDenied(err) {
			f.t.Errorf("%s: pull of a restricted image without credentials = %v; want a denial", c.name, err)
		}
		for _, image := range public[from:to] {
			c.wantPull(image, cmp.Or(c.publicPull, anonymousPull))
		}

		c.run(c.login)
		for _, image := range restricted[from:to] {
			c.wantPull(image, c.pull)
		}
	}
}

// checkPuller applies the rules of the guide's first example, whose second user can pull an image but not push a tag.
func (f *guideFarm) checkPuller(server *shell, pusher, puller guideClient) {
	image := pusher.pushNew("team", 300)
	server.run("exec <password.txt\n" + f.addPuller)

	puller.run(typePassword(f.lineWith(f.dockerPull, " login ")))
	puller.wantPull(image, puller.pull)

	const name = "farm.internal:5000/" + guideImage
	err := puller.do(image, "docker tag "+name+" "+name+"-copy; docker push "+name+"-copy")
	if err == nil || !strings.Contains(err.Error(), "does not have write permission") {
		f.t.Errorf("%s: push as the read-only user = %v; want a denial", puller.name, err)
	}
}

// checkBuilder pushes an image from a builder with the docker-container driver. Docker must be logged in.
func (f *guideFarm) checkBuilder(docker guideClient) {
	buildx := needs.Program(f.t, systemtest.Tool("buildx/docker-buildx"))
	docker.publishBuildKit()
	docker.run("PATH=$REAL; mkdir -p app .docker/cli-plugins; ln -s " + buildx + " .docker/cli-plugins")
	docker.write("app/buildkitd.toml", f.page.Take("# buildkitd.toml"))
	docker.write("app/Dockerfile", "FROM farm.internal:5000/team/app100:1\nCOPY Dockerfile /\n")

	docker.run("cd app\n" + f.page.Take("buildx create"))
	docker.run(docker.pull + "\ndocker buildx rm")

	const trustNode = "SSL_CERT_FILE=/etc/pullonce/pullonce.crt "
	docker.run(trustNode + "docker buildx imagetools inspect farm.internal:5000/" + guideImage)
	docker.run(trustNode + "docker manifest inspect farm.internal:5000/team/app100:1")
}

// wantImageID returns a function that compares an image ID with want, ignoring the ID's "sha256:" prefix.
func wantImageID(want string) func(id string, err error) error {
	return func(id string, err error) error {
		if err == nil && strings.TrimPrefix(id, "sha256:") != want {
			err = fmt.Errorf("image ID = %s; want %s", id, want)
		}
		return err
	}
}

// awaitCatalog waits until every node reports a catalog leader.
func awaitCatalog(t *testing.T, nodes ...*netfarm.Node) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testLimit)
	defer cancel()

	err := process.Poll(ctx, func(ctx context.Context) error {
		for _, n := range nodes {
			s, err := n.Status(ctx)
			if err != nil {
				return err
			}
			for _, m := range s.Members {
				if m.Node == nil || m.Node.Catalog == nil || m.Node.Catalog.Leader == "" {
					return errors.New("a member does not report a catalog leader")
				}
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

//go:build system

package e2e

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	v1 "github.com/opencontainers/image-spec/specs-go/v1"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// An engineFarm is a farm whose hosts run p2pengine and containers. Only the nodes have upstream credentials.
type engineFarm struct {
	*managedFarm
	p2pengine string // path to the p2pengine binary
	hosts     []*engineHost
}

// An engineHost is a host that runs one container at a time.
type engineHost struct {
	*managedHost
	flags      []string // command-line flags for p2pengine
	p2pengine  *process.Process
	namePrefix string // prefix for the names of images that are not on Docker Hub
	// replace recreates the container from image without pulling it, and returns the new container's image ID.
	replace     func(image string) (string, error)
	removeImage func(image string) error
	listImages  func() (string, error)
	// pullImage pulls an image as a user would. Only Docker and Podman accept flags.
	pullImage func(image string, flags ...string) error
	tagImage  func(image, name string) error
}

// An engineStarter starts a host's container engine and sets the host's engine-specific fields.
type engineStarter func(context.Context, *engineHost) error

// newEngineFarm starts one host per engine. The first three hosts are servers. Each element of upstreams is an entry
// for the upstreams section of p2pd.yaml.
func newEngineFarm(t *testing.T, w *world, upstreams []string, engines ...engineStarter) *engineFarm {
	t.Helper()
	return newEngineFarmWith(t, w, "", upstreams, engines...)
}

// newEngineFarmWith is like newEngineFarm, but adds settings to p2pd.yaml.
func newEngineFarmWith(
	t *testing.T, w *world, settings string, upstreams []string, engines ...engineStarter,
) *engineFarm {
	t.Helper()
	f := &engineFarm{managedFarm: &managedFarm{world: w, t: t}, p2pengine: systemtest.Program(t, "./cmd/p2pengine")}
	w.put(t, w.hub, "library/pause", "1", f.newVersion(0))

	w.hub.SetPassword(farmUser.User, farmUser.Password)
	password := filepath.Join(t.TempDir(), "password")
	f.must(os.WriteFile(password, []byte(farmUser.Password), 0o600))
	var config strings.Builder
	config.WriteString(settings + "log: {level: debug}\nupstreams:\n")
	for _, keys := range upstreams {
		config.WriteString(fmt.Sprintf("  %s, tag_ttl: 1s, username: %s, password_file: %s}\n",
			strings.TrimSuffix(keys, "}"), farmUser.User, password))
	}

	hosts := w.hosts(t, "h", len(engines))
	for _, h := range hosts {
		host := &managedHost{
			Host: h,
			spec: netfarm.NodeSpec{Program: w.programs.p2pd, Seeds: hosts, Config: config.String()},
		}
		f.all = append(f.all, host)
		f.hosts = append(f.hosts, &engineHost{managedHost: host})
	}

	f.startHosts(f.all[0])
	for i, h := range f.all[1:] {
		h.spec.Token = f.token(i < 2)
	}
	f.startHosts(f.all[1:]...)
	f.awaitHealthy()

	onAll(t, f.hosts, func(i int, h *engineHost) error {
		if err := engines[i](w.ctx, h); err != nil {
			return err
		}
		return f.startP2pengine(h)
	})
	return f
}

// startP2pengine starts p2pengine on h. The optional wrapper is prepended to the command line.
func (f *engineFarm) startP2pengine(h *engineHost, wrapper ...string) (err error) {
	h.p2pengine, err = h.StartP2pengine(f.ctx, slices.Concat(wrapper, []string{f.p2pengine}, h.flags)...)
	return err
}

// dockerHost returns an engineStarter for Docker. It uses the binaries in the directory programs, or in PATH if
// programs is empty.
func dockerHost(programs string, config map[string]any) engineStarter {
	return func(ctx context.Context, h *engineHost) error {
		h.UsePrograms(programs)
		d, err := h.StartDockerd(ctx, config)
		h.flags = []string{"--engine-socket", d.Socket()}
		h.namePrefix = "localhost:5000/"
		h.useCLI(ctx, d.CLI)
		return err
	}
}

// hostedNames lets Podman pull hosted images with and without the port in their names.
const hostedNames = `
[[registry]]
location = "farm.internal:5000"
insecure = true

[[registry]]
prefix = "farm.internal"
location = "farm.internal:5000"
insecure = true
`

func podmanHost(ctx context.Context, h *engineHost) error {
	p, err := h.NewPodman(mirrors + hostedNames)
	if err != nil {
		return err
	}
	socket, err := p.StartService(ctx)
	h.flags = []string{"--engine-socket", socket}
	h.useCLI(ctx, p.CLI, "--ulimit", "nofile=1024", "--ulimit", "nproc=1024") // higher limits need CAP_SYS_RESOURCE
	h.pullImage = func(image string, flags ...string) error {
		return errorOf(p.CLI(ctx, slices.Concat([]string{"pull", "--tls-verify=false"}, flags, []string{image})...))
	}
	return err
}

// useCLI implements h's function fields with the docker or podman CLI. It passes runFlags to the run command.
func (h *engineHost) useCLI(
	ctx context.Context, cli func(context.Context, ...string) (string, error), runFlags ...string,
) {
	running := ""
	h.replace = func(image string) (_ string, err error) {
		if running != "" {
			if _, err := cli(ctx, "rm", "--force", running); err != nil {
				return "", err
			}
		}

		run := append([]string{
			"run", "--detach", "--pull", "never", "--network", "none", "--cgroup-parent", h.Cgroup(),
		}, runFlags...)
		if running, err = cli(ctx, append(run, image)...); err != nil {
			return "", err
		}
		return cli(ctx, "container", "inspect", "--format", "{{.Image}}", running)
	}

	h.removeImage = func(image string) error { return errorOf(cli(ctx, "rmi", image)) }
	h.listImages = func() (string, error) { return cli(ctx, "images", "--digests") }
	h.tagImage = func(image, name string) error { return errorOf(cli(ctx, "tag", image, name)) }
	h.pullImage = func(image string, flags ...string) error {
		return errorOf(cli(ctx, slices.Concat([]string{"pull"}, flags, []string{image})...))
	}
}

// containerdHost returns an engineStarter for containerd. It uses the binaries in the directory programs, or in PATH if
// programs is empty. The hosts argument maps each registry name to the contents of its hosts.toml file.
func containerdHost(programs string, hosts map[string]string) engineStarter {
	return func(ctx context.Context, h *engineHost) error {
		h.UsePrograms(programs)
		c, err := h.StartCRI(ctx, hosts)
		if err != nil {
			return err
		}

		h.flags = []string{"--engine-socket", c.Socket(), "--hosts-dir", c.HostsDir()}
		h.replace = func(image string) (string, error) {
			if err := c.RemovePods(ctx); err != nil {
				return "", err
			}
			return c.RunPod(ctx, image, h.Cgroup())
		}
		h.removeImage = func(image string) error { return c.RemoveImage(ctx, image) }
		h.listImages = func() (string, error) { return c.CLI(ctx, "--namespace", "k8s.io", "images", "list") }
		h.pullImage = func(image string, _ ...string) error { return errorOf(c.PullByCRI(ctx, noAuth, image)) }
		h.tagImage = func(image, name string) error {
			return errorOf(c.CLI(ctx, "--namespace", "k8s.io", "images", "tag", image, name))
		}

		return errorOf(c.PullByCRI(ctx, noAuth, "docker.io/library/pause:1"))
	}
}

// newVersion returns an image whose command waits for a signal. The seed determines the content of the last layer.
func (f *engineFarm) newVersion(seed uint64) *images.Image {
	program := systemtest.Program(f.t, "./test/kube/testdata/pause")
	image, err := images.Build(f.ctx, filepath.Join(f.farm.Dir(), "images"), images.Spec{
		Compression: images.GzipStored,
		Cmd:         []string{program},
		Layers:      append([]images.Layer{{Files: []string{program}}}, images.RandomLayers(seed, 4*mib)...),
	})
	f.must(err)
	return image
}

// deploy recreates the container on each host in turn and checks that the new container runs the image want.
func (f *engineFarm) deploy(name string, want *images.Image, hosts ...*engineHost) {
	f.t.Helper()
	for _, h := range hosts {
		f.must(h.deploy(name, want))
	}
}

func (h *engineHost) deploy(name string, want *images.Image) error {
	if !strings.HasPrefix(name, "docker.io/") {
		name = h.namePrefix + name
	}
	id, err := h.replace(name)
	if err := verifyImage(want, id, err); err != nil {
		return fmt.Errorf("deploy %s on %s: %w", name, h.Name(), err)
	}
	return nil
}

// awaitRunning waits until p2pctl image inspect reports exactly one container on each host, with host i running
// want[i].
func (f *engineFarm) awaitRunning(name string, want ...*images.Image) {
	f.t.Helper()
	image, err := oci.ParseImage(name)
	f.must(err)
	admin, err := f.leader().Admin()
	f.must(err)

	ctx, cancel := context.WithTimeout(f.ctx, 6*p2pengineapi.MaxWait)
	defer cancel()
	f.must(process.Poll(ctx, func(context.Context) error {
		r, err := admin.RunImageCommand(f.ctx, imageapi.Inspect, imageapi.Request{Images: []string{name}})
		if err != nil {
			return err
		}
		running := map[string]map[oci.Image]int{}
		for _, e := range r.Engines {
			running[e.ID] = e.Running
		}

		for i, h := range f.hosts {
			d, _ := oci.ParseDigest(want[i].Digest.String())
			if one := (map[oci.Image]int{image.At(d).ByDigest(): 1}); !maps.Equal(running[h.id], one) {
				return fmt.Errorf("image inspect: running images on %s = %v; want %v", h.Name(), running[h.id], one)
			}
		}
		return nil
	}))
}

// p2pctl warm --engine loads cached private images into every type of engine, even while the upstreams are down. Other
// clients on the same hosts must not gain access to these images (P6). The subtests share the farm to save time.
func TestWarmLoadsPrivateImagesIntoAllEngines(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "dockerd", "docker", "podman", "containerd", "ctr", containerd2+"/containerd", docker26+"/dockerd")
	quay := w.upstream(t, "quay", hub.Config{}, netfarm.OneName("quay.io"))
	quay.SetPassword(farmUser.User, farmUser.Password)
	w.names["farm.internal"] = netip.MustParseAddr("127.0.0.1")
	containerdStore := maps.Clone(dockerMirror)
	containerdStore["features"] = map[string]bool{"containerd-snapshotter": true}
	f := newEngineFarm(t, w, []string{hubUpstream, "quay.io: {auth_realm: '" + quay.TokenURL() + "'}"},
		dockerHost("", dockerMirror), dockerHost(docker26, containerdStore), podmanHost,
		containerdHost(containerd2, anyRegistry),
		containerdHost(docker26, map[string]string{"docker.io": hubToml, "quay.io": quayToml}))

	onHub := f.newVersion(1)
	onQuay := f.newVersion(2)
	hosted := f.newVersion(3)
	index, err := images.Index(onHub, w.image(t, w.hub, "team/web", "", images.Spec{
		Layers:   images.RandomLayers(4, 4096),
		Platform: v1.Platform{OS: "linux", Architecture: "s390x"},
	}))
	f.must(err)

	w.put(t, w.hub, "team/web", "stable", index)
	w.put(t, quay, "team/web", "stable", onQuay)
	w.hub.SetReaders("team/web", farmUser.User)
	quay.SetReaders("team/web", farmUser.User)
	f.hostPrivately("farm.internal/team/web:stable", hosted)

	byIndex := *onHub
	byIndex.Digest = index.Digest
	wanted := map[string]*images.Image{
		"docker.io/team/web":     &byIndex,
		"quay.io/team/web":       onQuay,
		"farm.internal/team/web": hosted,
	}
	for repo := range wanted {
		f.runOnLeader("warm", repo+":stable", "--wait", "100%")
	}

	large := f.newVersion(5)
	w.put(t, w.hub, "team/large", "1", large)
	f.runOnLeader("warm", "team/large:1", "--wait", "100%")

	for name, check := range map[string]func(*engineHost){
		"signature policy": f.checkSignaturePolicy,
		"other addresses":  f.checkOtherAddresses,
	} {
		t.Run(name, func(t *testing.T) {
			defer func(parent *testing.T) { f.t = parent }(f.t)
			f.t = t
			check(f.hosts[2])
		})
	}

	f.must(w.hub.Close())
	f.must(quay.Close())

	for repo, image := range wanted {
		byDigest := repo + "@" + image.Digest.String()
		f.runOnLeader("warm", repo+":stable@"+image.Digest.String(), "--engine", "--pin", "--wait", "100%")
		onAll(t, f.hosts, func(_ int, h *engineHost) error {
			if err := h.deploy(byDigest, image); err != nil {
				return err
			}
			if h.namePrefix != "" && image == hosted { // Docker also has the name without the node's address
				id, err := h.replace(repo + ":stable")
				if err := verifyImage(image, id, err); err != nil {
					return err
				}
			}
			return h.deploy(repo+":stable", image)
		})
		f.awaitRunning(repo+":stable", slices.Repeat([]*images.Image{image}, len(f.hosts))...)
		f.checkDenied(repo, image)
	}

	f.checkLowDiskSpace("team/large@" + large.Digest.String())
	for _, h := range f.hosts {
		f.checkNoLeaks(h)
	}
}

// hostPrivately pushes an image to the farm and then restricts read access for all hosted images to alice.
func (f *engineFarm) hostPrivately(name string, image *images.Image) {
	f.put(f.t, f.hub, "team/source", "1", image)
	const script = `set -e
"$1" copy 127.0.0.1:5000/team/source:1 "127.0.0.1:5000/$3"
echo a-long-password | "$2" user add alice
echo 'rules: [{match: "*", who: alice, allow: read}]' >permissions.yaml
"$2" user permissions permissions.yaml`
	h := f.leader()
	f.must(errorOf(h.Run(f.ctx, netfarm.Spec{
		Args: []string{"sh", "-c", script, "sh", f.programs.crane, f.programs.p2pctl, name},
		Env:  []string{"P2PCTL_ADDRESS=unix://" + h.AdminSocket()},
	})))
}

// checkDenied checks that a client cannot read a private image anonymously or by guessing p2pengine's password.
func (f *engineFarm) checkDenied(repo string, image *images.Image) {
	for _, address := range []string{"127.0.0.1:5000", "p2pengine:guess@127.0.0.1:05000"} {
		for _, path := range []string{
			"/manifests/" + image.Digest.String(), "/blobs/" + image.Layers[1].Digest.String(),
		} {
			url := "http://" + address + "/v2/" + repo + path
			r, err := f.hosts[len(f.hosts)-1].Client().Get(url)
			f.must(err)
			_ = r.Body.Close()
			if r.StatusCode != http.StatusUnauthorized && r.StatusCode != http.StatusForbidden {
				f.t.Errorf("GET %s without valid credentials = %d; want 401 or 403", url, r.StatusCode)
			}
		}
	}
}

// checkLowDiskSpace restarts p2pengine with a small tmpfs mounted over Docker's data directory. Warming must then fail
// with a disk space error, and the engine must not pull the image.
func (f *engineFarm) checkLowDiskSpace(name string) {
	h := f.hosts[0]
	h.p2pengine.Kill()
	f.must(f.startP2pengine(h, "sh", "-c", `mount -t tmpfs -o size=8m tmpfs docker/data && exec "$@"`, "sh"))

	const want = "not enough space for the engine"
	ctx, cancel := context.WithTimeout(f.ctx, pullTime)
	defer cancel()
	f.must(process.Poll(ctx, func(context.Context) error {
		err := f.p2pctl(f.leader(), "warm", name, "--engine", "--hosts", h.id, "--timeout", "3s")
		if !strings.Contains(fmt.Sprint(err), want) {
			return fmt.Errorf("warm --engine = %w; want an error containing %q", err, want)
		}
		return nil
	}))

	if list, err := h.listImages(); err != nil || strings.Contains(list, "team/large") {
		f.t.Errorf("listing images after warming a full disk: error %v, output:\n%s\nwant no team/large", err, list)
	}
}

// checkNoLeaks checks that p2pengine left no temporary image names in the engine, and that no log file contains an
// access grant (the secret with which the engine pulls a private image).
func (f *engineFarm) checkNoLeaks(h *engineHost) {
	if list, err := h.listImages(); err != nil || strings.Contains(list, ":05000") {
		f.t.Errorf("listing images on %s: error %v, output:\n%s\nwant no temporary names (with port 05000)",
			h.Name(), err, list)
	}

	admin, err := h.Admin()
	f.must(err)
	orders, err := admin.EngineOrders(f.ctx, p2pengineapi.Report{})
	f.must(err)
	if len(orders.Images) == 0 {
		f.t.Errorf("node on %s has no access grants to search the logs for; want at least 1", h.Name())
	}

	logs, _ := filepath.Glob(filepath.Join(h.Dir(), "*.log"))
	if len(logs) == 0 {
		f.t.Errorf("found no log files in %s; want at least 1", h.Dir())
	}
	for _, log := range logs {
		text, err := os.ReadFile(log)
		f.must(err)
		for _, order := range orders.Images {
			if strings.Contains(string(text), order.Grant) {
				f.t.Errorf("log file %s contains an access grant; want no secrets in logs", log)
			}
		}
	}
}

package engineconfig

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

const (
	daemonFile     = "daemon.json"
	dockerCertsDir = "/etc/docker/certs.d" // also used by Podman
	proxyAdvice    = "to avoid this limitation, enable the experimental proxy with p2pctl setup docker --proxy"
)

// previousAddresses returns a record of the addresses that the node had before m.Address.
func (e Engine) previousAddresses(m Mirror) record {
	r, _, _ := e.readRecord() // hostsTree.plan reports an invalid record
	return r.without(m)
}

// otherMirrors returns the URLs that refer to neither the node's current address nor a previous address.
func (e Engine) otherMirrors(urls []string, m Mirror) []string {
	previous := e.previousAddresses(m)
	return slices.DeleteFunc(slices.Clone(urls), func(url string) bool {
		return m.hasURL(url) || previous.isMirror(url)
	})
}

// dockerListsNode reports whether dockerd is running with a mirror that setup has added.
func (e Engine) dockerListsNode(ctx context.Context) bool {
	r, _, _ := e.readRecord() // PlanUndo has checked the record
	info, err := e.queryDocker(context.WithoutCancel(ctx), e)
	return err == nil && slices.ContainsFunc(info.RegistryConfig.Mirrors, r.isNode)
}

func dockerHostsDir(e Engine) string { return filepath.Join(e.Dir, "certs.d") }

// hosts returns dockerd's hostsTree. The "referrers" capability requires Docker 29.1 or later.
func (i dockerInfo) hosts(e Engine) hostsTree {
	tree := e.hostsTree(dockerHostsDir(e))
	tree.referrers = i.isAtLeast(29, 1)
	tree.isAnonymous = true
	return tree
}

// pullsWithHostsFiles reports whether "docker pull" reads hosts.toml files.
func (i dockerInfo) pullsWithHostsFiles() bool {
	hasContainerdStore := slices.Contains(i.DriverStatus, [2]string{"driver-type", "io.containerd.snapshotter.v1"})
	return hasContainerdStore && i.isAtLeast(28, 0)
}

// withHostsFile returns the upstreams other than Docker Hub that need a hosts.toml. See also needsHubFile.
func (i dockerInfo) withHostsFile(e Engine, m Mirror, upstreams []string) []string {
	return slices.DeleteFunc(slices.Clone(upstreams), func(name string) bool {
		return name == oci.DockerHub || i.noHostsFileReason(e, m, name) != ""
	})
}

// noHostsFileReason returns the reason why setup should not write a hosts.toml for a registry other than Docker Hub, or
// "" if there is none.
func (i dockerInfo) noHostsFileReason(e Engine, m Mirror, registry string) string {
	own, _ := read(i.hosts(e).path(registry))
	hasDefault := hasOwnDefaultFile(dockerHostsDir(e))

	switch {
	case i.isSnap():
		return errSnap.Error()
	case !i.pullsWithHostsFiles():
		return "this Docker installation supports mirrors only for docker.io; " + proxyAdvice
	case !isFromSetup(own.Text, m):
		return ""
	case e.isProxied(i, registry) && !hasDefault: // with a hosts.toml, Docker would first try the mirror anonymously
		return "this registry is configured to use the registry proxy"
	case i.insecureRegistries(e).mayCover(registry):
		return "adding a mirror would make Docker ignore insecure-registries for this registry"
	}
	return ""
}

// dockerRoute predicts dockerd's route to a registry from its configuration, without a test pull.
func dockerRoute(ctx context.Context, e Engine, info dockerInfo, m Mirror, registry string) Route {
	public := Route{Registry: registry, Coverage: PublicOnly, Reason: "Docker does not send credentials to mirrors"}
	if !info.isSnap() {
		public.Reason += "; " + proxyAdvice
	}

	if registry == oci.DockerHub {
		public.NeedsSetup = info.needsHubFile(ctx, e, m) && info.hostsWithHub(ctx, e, m).route(public, m).NeedsSetup
		return public
	}
	if reason := info.noHostsFileReason(e, m, registry); reason != "" {
		return Route{Registry: registry, Coverage: BypassesFarm, Reason: reason}
	}
	return info.hosts(e).route(public, m)
}

func inspectDocker(ctx context.Context, e Engine, m Mirror) (prober, error) {
	info, err := e.queryDocker(ctx, e)
	if err != nil {
		return prober{}, err
	}

	expect := func(registry string) Route {
		route := dockerRoute(ctx, e, info, m, registry)
		if route.Coverage == BypassesFarm && !route.NeedsSetup && info.isInsecure(ctx, m, registry) {
			route.Reason = "registries listed in insecure-registries cannot use a mirror or the proxy; " +
				`see "Insecure registries" in own-images.md`
		}
		return route
	}
	if info.HTTPSProxy == proxyURL {
		expect = e.proxyRoutes(ctx, info, m)
	}

	proxy := e.corporateProxy(ctx, info)
	settings := func(registry string) registrySettings {
		s := info.hosts(e).settings(m, registry, proxy)
		if registry == oci.DockerHub {
			others := slices.DeleteFunc(slices.Clone(info.RegistryConfig.Mirrors), m.isInURL)
			s.mirrors = append(s.mirrors, others...)
			if startsWith(info.RegistryConfig.Mirrors, m) {
				s.behindNode = append(s.behindNode, others...)
			}
		}
		return s
	}

	p := prober{expect: expect, probe: e.probeDocker, settings: settings}
	if info.isSnap() { // the snap's client has a private /tmp, so it cannot read the probe's credentials
		p.probe = func(context.Context, Mirror, string) error { return nil }
		return p, info.checkSnap(m)
	}

	p.ownNames = e.dockerOwnNames(info, m)
	return p, nil
}

// corporateProxy returns the proxy that the operator configured for dockerd.
func (e Engine) corporateProxy(ctx context.Context, info dockerInfo) httpproxy.Config {
	if info.HTTPSProxy == "" {
		return httpproxy.Config{}
	}
	settings, _, _ := e.takeProxySettings(ctx)
	if settings.HTTPS == "" && info.HTTPSProxy != proxyURL { // set by a flag, or dockerd runs without systemd
		settings.HTTPS = info.HTTPSProxy
		settings.NoProxy = info.NoProxy
	}
	return settings.config()
}

// probeDocker makes a test pull from registry with Docker. It returns ErrInactive if the pull does not reach the node.
func (e Engine) probeDocker(ctx context.Context, m Mirror, registry string) error {
	server := registry
	if registry == oci.DockerHub {
		server = "https://index.docker.io/v1/"
	}

	// Supply a dummy token so that Docker skips the registry's token service. If that service rejected the image name,
	// the classic image store would abort the pull.
	authConfig := fmt.Sprintf(`{"auths": {%q: {"registrytoken": "pullonce-probe"}}, "HttpHeaders": {%q: "1"}}`,
		server, dockerproxy.ProbeHeader)

	return probe(ctx, m, registry, func(ctx context.Context, image string, begin func()) error {
		return pullWithCLI(ctx, e.clientEnv(), authConfig, begin, func(file string) []string {
			return []string{"docker", "--config", filepath.Dir(file), "pull", image}
		})
	})
}

func sameURL(a, b string) bool { return strings.TrimSuffix(a, "/") == strings.TrimSuffix(b, "/") }

// startsWith reports whether the first URL in urls points to m. Engines try later mirrors only if the first one fails.
func startsWith(urls []string, m Mirror) bool { return len(urls) > 0 && m.hasURL(urls[0]) }

// dockerMirrors parses the registry-mirrors list from daemon.json text, which may be empty.
func dockerMirrors(text string) ([]string, error) {
	var config struct {
		Mirrors []string `json:"registry-mirrors"`
	}
	err := decodeDaemonJSON(text, &config)
	return config.Mirrors, err
}

func withDockerMirrors(text string, mirrors []string) (string, error) {
	return withJSONValue(text, "registry-mirrors", append([]string{}, mirrors...))
}

// dockerInfo is the output of "docker info".
type dockerInfo struct {
	ServerErrors       []string // old clients exit with status 0 despite these errors
	ServerVersion      string
	OperatingSystem    string
	DockerRootDir      string
	Containers         int
	ContainersRunning  int
	Driver             string
	DriverStatus       [][2]string
	HTTPProxy          string // password redacted
	HTTPSProxy         string // password redacted
	NoProxy            string
	LiveRestoreEnabled bool
	Swarm              struct{ LocalNodeState string }
	RegistryConfig     struct {
		Mirrors               []string
		InsecureRegistryCIDRs []netip.Prefix
		IndexConfigs          map[string]struct{ Secure bool }
	}

	mayBeOtherDaemon bool // see Engine.MayQueryOtherDaemon
}

// clientEnv returns the variables that connect the Docker client to the daemon that setup reloads, regardless of
// DOCKER_HOST and the current context. It returns nil if that daemon's socket is unknown or the engine is not Docker.
func (e Engine) clientEnv() []string {
	if !e.usesDefaultDockerReload() || !filestat.Exists(e.Socket) {
		return nil
	}
	return []string{"DOCKER_HOST=unix://" + e.Socket, "DOCKER_CONTEXT=", "DOCKER_TLS=", "DOCKER_TLS_VERIFY="}
}

// MayQueryOtherDaemon reports whether the Docker client might connect to a daemon other than the one that setup
// restarts. In that case, setup cannot tell which containers a restart would stop.
func (e Engine) MayQueryOtherDaemon() bool {
	return e.usesDefaultDockerReload() && !filestat.Exists(e.Socket)
}

func queryDocker(ctx context.Context, e Engine) (info dockerInfo, err error) {
	if dockerIsPodman() {
		return info, errPodmanWrapper
	}

	info.mayBeOtherDaemon = e.MayQueryOtherDaemon()
	out, err := outputWithEnv(ctx, e.clientEnv(), "docker", "info", "--format", "{{json .}}")
	if err != nil {
		return info, err
	}

	err = json.Unmarshal(out, &info)
	if len(info.ServerErrors) > 0 {
		err = errors.New(info.ServerErrors[0])
	}
	return info, err
}

func (i dockerInfo) isAtLeast(major, minor int) bool {
	return checkVersion("Docker", i.ServerVersion, major, minor) == nil
}

// checkDocker returns nil if the running dockerd uses m as its first mirror.
func checkDocker(ctx context.Context, e Engine, m Mirror) error {
	info, err := e.queryDocker(ctx, e)
	if err != nil {
		return err
	}
	return info.check(e, m)
}

// CheckDockerInfo is like Check, but takes dockerd's GET /info response as an argument instead of querying dockerd.
func (e Engine) CheckDockerInfo(response []byte, m Mirror) error {
	var info dockerInfo
	if err := json.Unmarshal(response, &info); err != nil {
		return err
	}
	return info.check(e, m)
}

// check returns ErrInactive unless m is the first mirror in both the "docker info" output and dockerd's hosts.toml
// files. Docker Hub's file is optional, because the mirror also works without it.
func (i dockerInfo) check(e Engine, m Mirror) error {
	if mirrors := i.RegistryConfig.Mirrors; !startsWith(mirrors, m) {
		return fmt.Errorf("%w: the mirrors that Docker reports are %q", ErrInactive, mirrors)
	}

	registries := i.withHostsFile(e, m, m.Upstreams)
	if !i.isSnap() && i.pullsWithHostsFiles() && i.hosts(e).overridesMirrors() {
		registries = append(registries, oci.DockerHub)
	}
	return i.hosts(e).check(m, registries...)
}

// reloadDockerMirrors reloads dockerd with the mirrors in c.After and waits until dockerd reports them. It writes
// registry-mirrors even if the list is empty, because dockerd keeps its old mirrors when the key is missing.
func reloadDockerMirrors(ctx context.Context, e Engine, c Change) error {
	if info, err := e.queryDocker(ctx, e); err == nil && info.hasMirrorFlag() {
		return nil // the flag prevents dockerd from loading registry-mirrors
	}

	want, err := dockerMirrors(c.After.Text)
	if err != nil {
		return err
	}
	text, err := withDockerMirrors(c.After.Text, want)
	if err != nil {
		return err
	}
	if err := (Change{Path: c.Path, After: Content{text, true}}).write(); err != nil {
		return err
	}

	return e.reloadUntil(ctx, func(ctx context.Context) error {
		info, err := queryDocker(ctx, e)
		got := info.RegistryConfig.Mirrors
		if err == nil && !slices.EqualFunc(got, want, sameURL) {
			return fmt.Errorf("docker info still lists the mirrors %q", got)
		}
		return err
	})
}

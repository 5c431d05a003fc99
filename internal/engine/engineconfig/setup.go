// Package engineconfig configures container engines to pull through the local node or use fast start, and reverts those
// changes. It can also configure the node to accept pulls from engines inside containers.
//
// [Engine] represents a container engine, [Mirror] describes the local node, and [Change] is an edit to one file. Start
// with [Engine.Plan] and [Engine.Apply]. [FastStart] and [ProxyPlan] build on the mirror setup. The node uses a
// [Survey] of the engines' files to report which pulls are sent to it.
//
// Engines silently ignore invalid settings, so setup verifies its changes with a test pull and restores the files if
// the pull does not reach the node. It skips any registry whose existing settings it cannot preserve. Undo removes only
// Pullonce's entries, so later edits survive, and [Engine.Refresh] applies such edits to the files that setup derived.
// Only one process may change an engine at a time.
package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

// A Mirror describes the local node that an engine should use as its registry mirror.
type Mirror struct {
	Address   string   // host:port of the node's plain HTTP registry
	Upstreams []string // such as docker.io or example.com:5000
	// Builtin lists the upstreams that the node mirrors by default. The host might not use them at all, so Plan skips
	// any that conflict with the engine's settings, and Check does not require them.
	Builtin []string
	// Pending lists the entries of Upstreams that the node will mirror only after a restart. See Adding.
	Pending []string
	// Aliases maps each upstream alias to its registry host.
	Aliases map[string]string
	// ExplicitURL lists the upstreams for which the operator has set a url.
	ExplicitURL []string
	// HostedPrefix is the registry name of the farm's own images, such as farm.internal, or "".
	HostedPrefix string
	// InUse lists the registries from which the engine has images. It is optional; see Engine.ImageRegistries.
	InUse []string
	// LacksTLS indicates that the running node would not serve NodeCertificateFile.
	LacksTLS bool
	// HasP2pengine indicates that p2pengine is running on the host.
	HasP2pengine bool
	// NotRunning indicates that the node has not started yet, so test pulls are not possible.
	NotRunning bool
	// NeedsPeers indicates that the node has no egress or has not joined the farm yet. It therefore depends on other
	// hosts, which may not have started.
	NeedsPeers bool
	// LocalProblem, if non-nil, returns the reason why this node cannot reach an upstream directly, or "".
	LocalProblem func(registry string) string

	skipsDockerHub, skipsHubHost bool             // see Skip
	skipped                      []string         // see Skip
	kept                         []ExistingMirror // see Keeping
	isRefresh                    bool             // see Engine.Refresh
}

// all returns the registry names that an engine should pull through the node: Upstreams followed by Builtin, without
// duplicates. Engines treat oci.DockerHubHost as a separate registry, so all includes it along with Docker Hub. Like a
// built-in upstream, that name is not required. It has no settings of its own in the node or the proxy.
func (m Mirror) all() []string {
	names := slices.Concat(m.Upstreams, slices.DeleteFunc(slices.Clone(m.Builtin), m.requires))
	if slices.Contains(names, oci.DockerHub) && !m.skipsHubHost && !slices.Contains(names, oci.DockerHubHost) {
		names = append(names, oci.DockerHubHost)
	}
	return names
}

// hasExplicitURL reports whether the operator has set the url from which the node downloads a registry's images.
func (m Mirror) hasExplicitURL(registry string) bool {
	return slices.Contains(m.ExplicitURL, upstreamOf(registry))
}

// upstreamOf returns the key in the node's "upstreams" setting that applies to a registry or one of its namespaces.
func upstreamOf(registry string) string {
	if strings.Contains(registry, "/") {
		registry = registryOf(registry)
	}
	return oci.CanonicalUpstream(registry)
}

// Unmirrored returns the given registries that the node does not serve. See Engine.ImageRegistries.
func (m Mirror) Unmirrored(registries []string) []string {
	return slices.DeleteFunc(slices.Clone(registries), func(registry string) bool {
		host, _, _ := strings.Cut(registry, ":")
		return slices.Contains(m.all(), registry) || host == m.HostedPrefix
	})
}

func (m Mirror) requires(upstream string) bool { return slices.Contains(m.Upstreams, upstream) }

func (m Mirror) url() string { return "http://" + m.Address }

// isAt reports whether address (host:port) refers to the node. It treats localhost, 127.0.0.1 and ::1 as equivalent,
// because a node configured with one of these two IP addresses also listens on the other.
func (m Mirror) isAt(address string) bool {
	if host, port, _ := net.SplitHostPort(address); strings.EqualFold(host, "localhost") {
		address = net.JoinHostPort("127.0.0.1", port)
	}

	a, err := netip.ParseAddrPort(address)
	own, _ := netip.ParseAddrPort(m.Address) // checked by Validate
	if err != nil || !a.Addr().IsLoopback() || a.Port() != own.Port() {
		return false
	}

	bothLocalhost := hostnet.IsLocalhost(a.Addr()) && hostnet.IsLocalhost(own.Addr())
	return bothLocalhost || a == own
}

// hasURL reports whether url is a plain HTTP URL for the node, without a path.
func (m Mirror) hasURL(url string) bool {
	address, isHTTP := strings.CutPrefix(strings.TrimSuffix(url, "/"), "http://")
	return isHTTP && m.isAt(address)
}

var upstreamPattern = regexp.MustCompile(`^[a-z0-9]([a-z0-9._-]*[a-z0-9])?(:[0-9]+)?$`)

// Validate checks that m.Address is a loopback address and that every upstream is a host name. These values are
// untrusted input from the node, and setup uses them in paths and configuration files while running as root.
func (m Mirror) Validate() error {
	a, err := netip.ParseAddrPort(m.Address)
	if err != nil || !a.Addr().IsLoopback() || a.Addr().Zone() != "" {
		return fmt.Errorf("the node reported an invalid registry address %q: "+
			"expected a loopback address without an IPv6 zone", m.Address)
	}

	if m.HostedPrefix != "" && !upstreamPattern.MatchString(m.HostedPrefix) {
		return fmt.Errorf("the node reported an invalid hosted prefix %q: expected a host name", m.HostedPrefix)
	}

	for _, name := range m.all() {
		if !upstreamPattern.MatchString(name) {
			return fmt.Errorf("the node reported an invalid upstream %q: expected a host name", name)
		}
	}
	return nil
}

// ErrInactive means that the engine responds but does not use the mirror.
var ErrInactive = errors.New("the mirror is not in the engine's active configuration")

// An Engine is a container engine on this host.
type Engine struct {
	Name   string        // engine and executable name
	Dir    string        // configuration directory
	Reload string        // shell command that reloads the configuration; "" if not needed
	Socket string        // path of the CRI socket, or of Docker's API socket
	Wait   time.Duration // how long to wait for a change to take effect
	// HasCustomReload indicates that the operator specified the Reload command, so PlanRestart must not replace it.
	HasCustomReload bool
	// IsHostsDir indicates that HostsDir created the engine, so advice must be suitable for the Helm chart.
	IsHostsDir bool
	// Hosted makes Plan also set the engine up for hosted images, which later plans preserve. Call CheckHosted first.
	Hosted bool

	plan     func(context.Context, Engine, Mirror) ([]Change, error)
	planUndo func(Engine, record) ([]Change, error)
	check    func(context.Context, Engine, Mirror) error
	inspect  func(context.Context, Engine, Mirror) (prober, error)
	images   func(context.Context, Engine) (names []string, err error) // may be nil
	// hostedFiles adds the files that the engine needs for hosted images. It may be nil.
	hostedFiles func(*changeList, Engine, Mirror) error
	// queryDocker is only set for Docker.
	queryDocker func(context.Context, Engine) (dockerInfo, error)
	// plannedProxy is the pending registry proxy configuration, or nil. See After.
	plannedProxy *dockerproxy.Config
	// beforeUndo runs before Undo or a rollback writes a file that needs a reload. It may be nil.
	beforeUndo func(context.Context, Engine, Change) error
	// reloadOthers reloads any other engine that reads the same files. It may be nil.
	reloadOthers func(context.Context) error
	// restart is the shell command that applies snapshotter changes, or "" if fast start is unsupported.
	restart string
	record  string // undo record file name; defaults to recordFile
}

// Engines returns all engines that can be set up, with their default paths.
func Engines() []Engine {
	return []Engine{
		{
			Name:        "docker",
			Dir:         "/etc/docker",
			Reload:      "systemctl reload docker",
			Socket:      dockerSocket,
			plan:        planDocker,
			planUndo:    undoDocker,
			check:       checkDocker,
			beforeUndo:  reloadDockerMirrors,
			inspect:     inspectDocker,
			images:      clientImages,
			queryDocker: queryDocker,
			restart:     "systemctl restart containerd docker",
		},
		{
			Name:        "containerd",
			Dir:         "/etc/containerd",
			Reload:      "systemctl restart containerd",
			Socket:      containerdSocket,
			plan:        planContainerd,
			planUndo:    undoContainerd,
			check:       checkContainerd,
			inspect:     inspectContainerd,
			images:      criImages,
			hostedFiles: hostedContainerdFiles,
			restart:     "systemctl restart containerd",
		},
		{
			Name:         "podman",
			Dir:          "/etc/containers",
			plan:         planRegistries,
			planUndo:     undoRegistries,
			check:        checkPodman,
			inspect:      inspectRegistries,
			images:       clientImages,
			hostedFiles:  hostedPodmanFiles,
			reloadOthers: reloadActiveCRIO,
		},
		{
			Name:        "crio",
			Dir:         "/etc/containers",
			Reload:      "systemctl reload crio",
			Socket:      crioSocket,
			plan:        planRegistries,
			planUndo:    undoRegistries,
			check:       checkCRIO,
			inspect:     inspectRegistries,
			images:      criImages,
			hostedFiles: hostedPodmanFiles,
		},
	}
}

// Plan returns the changes that make the engine use m, or none if the files are already up to date. It writes nothing.
func (e Engine) Plan(ctx context.Context, m Mirror) ([]Change, error) {
	if err := m.Validate(); err != nil {
		return nil, err
	}
	changes, err := e.planAll(ctx, e.withAssumedPrefix(m))
	return changes.effective(), err
}

// planAll is like Plan, but also returns the changes that leave a file as it is.
func (e Engine) planAll(ctx context.Context, m Mirror) (changes changeList, err error) {
	if changes, err = e.plan(ctx, e, m); err != nil || e.IsHostsDir {
		return changes, err
	}
	err = changes.planHosted(ctx, e, m)
	return changes, err
}

// Check returns nil if the running engine is configured to use m, and ErrInactive if it is not. Any other error means
// that the engine did not respond. Check is less thorough than Routes, but needs neither a test pull nor a running
// node.
func (e Engine) Check(ctx context.Context, m Mirror) error { return e.check(ctx, e, m) }

// Apply writes the changes from Plan, reloads the engine if necessary, waits until the engine uses m, and returns its
// Routes. On failure or cancellation, it restores the files and reloads the engine again.
func (e Engine) Apply(ctx context.Context, m Mirror, changes []Change) (routes []Route, err error) {
	err = e.apply(ctx, changes, func(ctx context.Context) (err error) {
		if routes, err = e.Routes(ctx, m); err != nil {
			return err
		}

		if m.NotRunning {
			return e.Check(ctx, m)
		}
		if err := m.Verify(routes); err != nil || e.queryDocker == nil {
			return err
		}
		if err := e.checkPlainAddresses(ctx, m); err != nil || m.skipsDockerHub {
			return err
		}
		return e.Check(ctx, m) // test pulls can succeed through hosts.toml even if dockerd rejected daemon.json
	}, m.Address)
	if err != nil {
		return routes, err
	}

	return routes, e.completeRecord(ctx, e.withAssumedPrefix(m))
}

// ImageRegistries returns the sorted registry names of the engine's images. It omits registries on the local host.
func (e Engine) ImageRegistries(ctx context.Context) (registries []string, err error) {
	if e.images == nil {
		return nil, nil
	}

	names, err := e.images(ctx, e)
	for _, name := range names {
		registry, _, hasPath := strings.Cut(name, "/")
		if hasPath && oci.IsRegistryHost(registry) && !strings.HasPrefix(registry, "127.") {
			registries = append(registries, registry)
		}
	}

	slices.Sort(registries)
	return slices.Compact(registries), err
}

func clientImages(ctx context.Context, e Engine) ([]string, error) {
	out, err := outputWithEnv(ctx, e.clientEnv(), e.Name, "images", "--format", "{{.Repository}}")
	return strings.Fields(string(out)), err
}

// apply is like Apply, but accepts arbitrary changes. The check function must return nil once the changes have taken
// effect. The given node addresses are saved in the undo record.
func (e Engine) apply(
	ctx context.Context, changes []Change, check func(context.Context) error, mirrors ...string,
) error {
	record, err := e.planRecord(changes, mirrors...)
	if err != nil {
		return err
	}

	// Write the undo record first, so that Undo works after a crash.
	written, err := writeAll(append([]Change{record}, changes...))
	reloaded := false
	if err == nil {
		if !needReload(changes) && check(ctx) == nil {
			return nil
		}
		reloaded = true
		err = e.reloadUntil(ctx, check)
	}
	if err == nil || len(written) == 0 {
		return err
	}

	for _, c := range reversed(changes) {
		if reloaded && e.beforeUndo != nil && needReload([]Change{c}) {
			_ = e.beforeUndo(context.WithoutCancel(ctx), e, c) // the reload below reports failures
		}
	}

	if _, failed := writeAll(reversed(written)); failed != nil {
		return fmt.Errorf("%w; the original files could not be restored: %w", err, failed)
	}
	if reloaded {
		if failed := e.reload(context.WithoutCancel(ctx)); failed != nil {
			return fmt.Errorf("%w; the original files were restored, but the engine could not be reloaded: %w",
				err, failed)
		}
	}

	return fmt.Errorf("%w; the original files were restored", err)
}

// needReload reports whether any of the changes requires an engine reload. Changes to hosts.toml, to
// certificates and to the hosted name do not, because engines read these files on every pull.
func needReload(changes []Change) bool {
	return slices.ContainsFunc(changes, func(c Change) bool {
		name := filepath.Base(c.Path)
		return name != hostsFile && name != hostedNameFile && !isCertificateFile(c.Path) && !isEtcHosts(c.Path)
	})
}

func (e Engine) reload(ctx context.Context) error {
	if e.reloadOthers != nil {
		if err := e.reloadOthers(ctx); err != nil {
			return err
		}
	}

	if e.Reload == "" {
		return nil // don't run sh, which is missing from the node's container image
	}
	_, err := output(ctx, "sh", "-c", e.Reload)
	return err
}

// reloadUntil reloads the engine and then retries check until it succeeds or e.Wait has elapsed. It returns the last
// result of check. If the engine has no reload command, check runs only once.
func (e Engine) reloadUntil(ctx context.Context, check func(context.Context) error) error {
	if err := e.reload(ctx); err != nil {
		return err
	}

	for deadline := time.Now().Add(e.Wait); ; {
		if err := check(ctx); err == nil || e.Reload == "" || time.Now().After(deadline) {
			return err
		}

		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(250 * time.Millisecond):
		}
	}
}

// callTimeout limits each call to an engine, and each reload.
const callTimeout = 2 * time.Minute

// output runs a program and returns its stdout. When the program fails or exceeds callTimeout, the error includes its
// stderr.
func output(ctx context.Context, args ...string) ([]byte, error) {
	return outputWithEnv(ctx, nil, args...)
}

// outputWithEnv is like output, but adds env to the program's environment.
func outputWithEnv(ctx context.Context, env []string, args ...string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	var stderr strings.Builder
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(cmd.Environ(), env...)
	cmd.Stderr = &stderr
	cmd.WaitDelay = 10 * time.Second

	out, err := cmd.Output()
	if err != nil && stderr.Len() == 0 {
		return nil, fmt.Errorf("%s: %w", strings.Join(args, " "), err)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w: %s",
			strings.Join(args, " "), err, strings.Join(strings.Fields(stderr.String()), " "))
	}

	return out, nil
}

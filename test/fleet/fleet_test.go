//go:build system

// Package fleet tests the lifecycle of a farm, in which hosts start in any order and are later replaced, lost or
// compromised (P13).
//
// Each host is a p2pd process with its own loopback address, and all hosts share one configuration file. The tests use
// the same interfaces as operators and container engines: p2pctl, token files, /readyz and the Registry API.
package fleet

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/loopback"
	"github.com/pullonce/pullonce/test/process"
	"github.com/pullonce/pullonce/test/systemtest"
)

// waitLimit is the timeout for each wait. It is generous, so that a busy machine does not cause failures.
const waitLimit = 3 * time.Minute

// interrupted is cancelled on SIGINT or SIGTERM, so that running tests fail and stop their hosts.
var interrupted, _ = signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)

// A role identifies a host as a server or an agent. Its value is the name of the role's token file.
type role string

const (
	server role = "server.token"
	agent  role = "agent.token"
)

// A fleet consists of a farm's hosts, a mock upstream registry and a workload. Its methods call t.Fatal if an
// operation fails.
type fleet struct {
	t       *testing.T
	dir     string
	hub     *hub.Hub
	tokens  string   // directory that holds the tokens for new hosts
	seeds   []string // addresses in the join setting, reserved for servers
	hosts   []*host  // running hosts
	created int
	load    *load
}

// A host is a p2pd process and its data directory.
type host struct {
	name, ip, dir string
	role          role
	env           []string // environment variables that override the configuration file
	p2pctlPath    string
	process       *process.Process
}

// newFleet starts a mock upstream and creates the tokens and configuration file. It does not start any hosts.
// forgetAfter is the value of the gossip.forget_after setting.
func newFleet(t *testing.T, forgetAfter string) *fleet {
	t.Helper()
	t.Parallel()

	f := &fleet{t: t}
	var err error
	f.dir, err = os.MkdirTemp("", "fleet") // Unix socket paths must be short.
	f.must(err)
	f.hub, err = hub.Start(hub.Config{})
	f.must(err)
	f.load = newLoad(f)
	t.Cleanup(f.close)

	// Reserve four addresses for three servers, so that a replacement can start before the old server stops.
	var join []string
	for range 4 {
		ip := loopback.Host()
		f.seeds = append(f.seeds, ip)
		join = append(join, ip+":5946")
	}
	f.write("p2pd.yaml", fmt.Sprintf(`
join: ["%s"]
gossip: {forget_after: %s}
upstreams: {docker.io: {url: %q, tag_ttl: 2s}}
cache: {min_free: 1MiB}
hosted: {min_free: 1MiB, anonymous_writes: true}
`, strings.Join(join, `", "`), forgetAfter, f.hub.URL()))

	f.newTokens()
	return f
}

// startFleet starts three servers and the given number of agents, and adds a user, a pinned tag and hosted images.
// All hosts continue to pull and push images in the background.
func startFleet(t *testing.T, agents int, forgetAfter string) *fleet {
	t.Helper()
	f := newFleet(t, forgetAfter)
	f.addAll(3, agents)

	f.addUserAndPin()
	f.load.publish()
	f.load.start(f.hosts...)
	f.load.awaitPushes()
	return f
}

func (f *fleet) close() {
	f.load.stop(f.hosts...)
	for _, h := range f.hosts {
		h.process.Kill()
	}

	_ = f.hub.Close()
	systemtest.SaveLogs(f.t, f.dir)
	if !systemtest.Keep() {
		_ = os.RemoveAll(f.dir)
	}
}

func (f *fleet) must(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// await calls check until it returns nil.
func (f *fleet) await(what string, check func(context.Context) error) {
	f.t.Helper()
	ctx, cancel := context.WithTimeout(interrupted, waitLimit)
	defer cancel()

	began := time.Now()
	if err := process.Poll(ctx, check); err != nil {
		f.t.Fatalf("wait for %s: %v", what, err)
	}

	if took := time.Since(began); took > 5*time.Second {
		systemtest.Notef(f.t, "waited %.0f s for %s", took.Seconds(), what)
	}
}

// write writes a file in the fleet's directory and returns its path.
func (f *fleet) write(name, text string) string {
	path := filepath.Join(f.dir, name)
	f.must(os.WriteFile(path, []byte(text), 0o600))
	return path
}

// newTokens generates tokens for a new farm. Existing hosts keep their current tokens.
func (f *fleet) newTokens() {
	var err error
	f.tokens, err = os.MkdirTemp(f.dir, "tokens")
	f.must(err)

	p2pctl := systemtest.Program(f.t, "./cmd/p2pctl")
	if out, err := exec.Command(p2pctl, "init", "--dir", f.tokens).CombinedOutput(); err != nil {
		f.t.Fatalf("p2pctl init: %v\n%s", err, out)
	}
}

// newHost creates a host with no data and the token for role r, but does not start it.
func (f *fleet) newHost(r role) *host {
	f.created++
	h := &host{
		role: r,
		name: fmt.Sprintf("%s-%d", strings.TrimSuffix(string(r), ".token"), f.created),
		ip:   loopback.Host(),
	}
	h.dir = filepath.Join(f.dir, h.name)
	h.p2pctlPath = systemtest.Program(f.t, "./cmd/p2pctl")
	if r == server {
		h.ip = f.freeSeed()
	}

	f.must(os.Mkdir(h.dir, 0o700))
	f.installToken(h)
	return h
}

func (f *fleet) freeSeed() string {
	for _, ip := range f.seeds {
		if !slices.ContainsFunc(f.hosts, func(h *host) bool { return h.ip == ip }) {
			return ip
		}
	}
	f.t.Fatal("cannot add a server: all seed addresses are in use")
	return ""
}

// installToken writes the current token for the host's role to the host's token file.
func (f *fleet) installToken(h *host) {
	token, err := os.ReadFile(filepath.Join(f.tokens, string(h.role)))
	f.must(err)
	f.write(h.name+"/token", string(token))
}

// start starts p2pd on h without waiting for it to become ready.
func (f *fleet) start(h *host) *host {
	cmd := exec.Command(systemtest.Program(f.t, "./cmd/p2pd"), "--config", filepath.Join(f.dir, "p2pd.yaml"))
	cmd.Env = append([]string{
		"P2PD_NAME=" + h.name, "P2PD_DATA_DIR=" + h.dir + "/data", "P2PD_TRUST_TOKEN_FILE=" + h.dir + "/token",
		"P2PD_ADMIN_SOCKET=" + h.dir + "/socket", "P2PD_ADMIN_LISTEN=" + h.ip + ":5080",
		"P2PD_REGISTRY_LISTEN=" + h.ip + ":5000",
		"P2PD_GOSSIP_LISTEN=" + h.ip + ":5946", "P2PD_PEER_LISTEN=" + h.ip + ":5947",
	}, h.env...)

	var err error
	h.process, err = process.Start(cmd, h.name, filepath.Join(h.dir, "p2pd.log"))
	f.must(err)
	f.hosts = append(f.hosts, h)
	return h
}

// add creates and starts a host without waiting for it to become ready.
func (f *fleet) add(r role) *host { return f.start(f.newHost(r)) }

// addAll starts the given numbers of servers and agents concurrently and waits until all hosts are ready.
func (f *fleet) addAll(servers, agents int) {
	f.t.Helper()
	for range servers {
		f.add(server)
	}
	for range agents {
		f.add(agent)
	}

	f.awaitReady(f.hosts...)
}

// kill stops the hosts with SIGKILL to simulate a power failure.
func (f *fleet) kill(hosts ...*host) {
	hosts = slices.Clone(hosts)
	f.load.stop(hosts...)
	for _, h := range hosts {
		h.process.Kill()
		f.forget(h)
	}
}

// terminate shuts down a host gracefully.
func (f *fleet) terminate(h *host) {
	f.load.stop(h)
	f.must(h.process.Stop(waitLimit))
	f.forget(h)
}

func (f *fleet) forget(h *host) {
	f.hosts = slices.DeleteFunc(f.hosts, func(other *host) bool { return other == h })
}

// withRole returns the running hosts that have role r.
func (f *fleet) withRole(r role) []*host {
	return slices.DeleteFunc(slices.Clone(f.hosts), func(h *host) bool { return h.role != r })
}

// anyServer returns a running server.
func (f *fleet) anyServer() *host { return f.withRole(server)[0] }

// awaitReady waits until /readyz returns 200 on each of the hosts.
func (f *fleet) awaitReady(hosts ...*host) {
	f.t.Helper()
	for _, h := range hosts {
		f.await("/readyz to return 200 on "+h.name, func(ctx context.Context) error {
			if err := h.process.Exited(); err != nil {
				return err
			}
			return h.ready(ctx)
		})
	}
}

// awaitHealthy waits until every host reports a healthy farm and can reach all other hosts. It also checks that all
// servers share the same catalog and that "p2pctl status" exits with code 0.
func (f *fleet) awaitHealthy() {
	f.t.Helper()
	catalogs := map[string]bool{}
	for _, h := range f.hosts {
		var s adminapi.FarmStatus
		f.await("healthy farm status on "+h.name, func(ctx context.Context) (err error) {
			if s, err = h.status(ctx); err != nil {
				return err
			}
			if s.Degraded {
				return fmt.Errorf("%s: %+v", s.Summary, s.Warnings)
			}
			s.Members = slices.DeleteFunc(s.Members, func(m adminapi.MemberStatus) bool { return !m.Answered })
			if len(s.Members) != len(f.hosts) {
				return fmt.Errorf("%d members responded; want %d", len(s.Members), len(f.hosts))
			}
			return nil
		})

		for _, m := range s.Members {
			if m.Server {
				catalogs[m.Node.Catalog.ID] = true
			}
		}
	}

	if len(catalogs) != 1 || catalogs[""] {
		f.t.Errorf("servers report catalog IDs %v; want a single non-empty ID", catalogs)
	}

	f.await("p2pctl status to exit with code 0", func(ctx context.Context) error {
		_, err := f.hosts[0].p2pctl(ctx, "", "status")
		return err
	})
}

// mustP2pctl runs p2pctl on h and returns its stdout. It fails the test if the command fails.
func (f *fleet) mustP2pctl(h *host, args ...string) string {
	f.t.Helper()
	out, err := h.p2pctl(interrupted, "", args...)
	f.must(err)
	return out
}

// p2pctl runs p2pctl on the host, with input on its stdin, and returns its stdout.
func (h *host) p2pctl(ctx context.Context, input string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, waitLimit)
	defer cancel()
	cmd := exec.CommandContext(ctx, h.p2pctlPath, append(args, "--socket", h.dir+"/socket")...)
	var stderr strings.Builder
	cmd.Stdin = strings.NewReader(input)
	cmd.Stderr = &stderr

	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("p2pctl %s on %s: %w\n%s%s", strings.Join(args, " "), h.name, err, out, &stderr)
	}
	return string(out), err
}

// status returns the farm status that h reports. A degraded farm is not treated as an error.
func (h *host) status(ctx context.Context) (s adminapi.FarmStatus, err error) {
	out, err := h.p2pctl(ctx, "", "status", "-o", "json")
	if jsonErr := json.Unmarshal([]byte(out), &s); jsonErr != nil {
		return s, errors.Join(err, jsonErr)
	}
	return s, nil
}

func (h *host) ready(ctx context.Context) error {
	_, err := get(ctx, "http://"+h.ip+":5080/readyz")
	return err
}

func (h *host) registry() string { return "http://" + h.ip + ":5000" }

// get fetches url and returns the response body, or an error if the status is not 200. It does not reuse connections,
// because a replacement host may have taken over the address.
func get(ctx context.Context, url string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
	if err != nil {
		return nil, err
	}
	request.Close = true
	request.Header.Set("Accept", "application/vnd.oci.image.manifest.v1+json")

	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()

	body, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, fmt.Errorf("GET %s: %w", url, err)
	}
	if response.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s: %s: %s", url, response.Status, body)
	}
	return body, nil
}

//go:build system

// Package fleet tests what happens to a farm over months: hosts start in any order, are replaced, are lost and are
// stolen (P13).
//
// All hosts are p2pd processes with one configuration file, each on a loopback address of its own. The tests act as
// operators and container engines do: through p2pctl, token files, /readyz and the Registry API.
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

// waitLimit bounds each wait. Only a broken farm reaches it, however busy the machine is.
const waitLimit = 3 * time.Minute

// interrupted is done when the tests are interrupted. Then they fail and stop their hosts.
var interrupted, _ = signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)

// A role is the name of a token's file.
type role string

const (
	server role = "server.token"
	agent  role = "agent.token"
)

// A fleet is the hosts of one farm, their upstream and their load. Its methods end the test when a step fails.
type fleet struct {
	t       *testing.T
	dir     string
	hub     *hub.Hub
	tokens  string   // directory with the tokens that new hosts get
	seeds   []string // the addresses in join; servers take them
	hosts   []*host  // those that run
	created int
	load    *load
}

// A host is one p2pd with its disk.
type host struct {
	name, ip, dir string
	role          role
	env           []string // settings that differ from the configuration file
	p2pctlPath    string
	process       *process.Process
}

// newFleet makes an upstream, tokens and the configuration file, but no host. forgetAfter is gossip.forget_after.
func newFleet(t *testing.T, forgetAfter string) *fleet {
	t.Helper()
	t.Parallel()
	f := &fleet{t: t}
	var err error
	f.dir, err = os.MkdirTemp("", "fleet") // a short path, for the unix sockets
	f.must(err)
	f.hub, err = hub.Start(hub.Config{})
	f.must(err)
	f.load = newLoad(f)
	t.Cleanup(f.close)

	// One address more than there are servers, so that a new server can start before the old one stops.
	var join []string
	for range 4 {
		ip := loopback.Host()
		f.seeds, join = append(f.seeds, ip), append(join, ip+":5946")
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

// startFleet starts three servers and so many agents, with a user, a pin and pushed images. All hosts pull and push.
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

// write writes a file below the fleet's directory, and returns its path.
func (f *fleet) write(name, text string) string {
	path := filepath.Join(f.dir, name)
	f.must(os.WriteFile(path, []byte(text), 0o600))
	return path
}

// newTokens makes the tokens of a new farm. Only new hosts get them.
func (f *fleet) newTokens() {
	var err error
	f.tokens, err = os.MkdirTemp(f.dir, "tokens")
	f.must(err)
	p2pctl := systemtest.Program(f.t, "./cmd/p2pctl")
	if out, err := exec.Command(p2pctl, "init", "--dir", f.tokens).CombinedOutput(); err != nil {
		f.t.Fatalf("p2pctl init: %v\n%s", err, out)
	}
}

// newHost returns a host with an empty disk and the token of its role. It does not run yet.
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
	f.giveToken(h)
	return h
}

func (f *fleet) freeSeed() string {
	for _, ip := range f.seeds {
		if !slices.ContainsFunc(f.hosts, func(h *host) bool { return h.ip == ip }) {
			return ip
		}
	}
	f.t.Fatal("all addresses in join are taken")
	return ""
}

// giveToken writes the present token of the host's role to its token file.
func (f *fleet) giveToken(h *host) {
	token, err := os.ReadFile(filepath.Join(f.tokens, string(h.role)))
	f.must(err)
	f.write(h.name+"/token", string(token))
}

// start starts the p2pd of a host, and does not wait for it.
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

// add starts a new host, and does not wait for it.
func (f *fleet) add(r role) *host { return f.start(f.newHost(r)) }

// addAll starts new hosts at the same time, and waits until all are ready.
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

// kill ends hosts as a power cut does.
func (f *fleet) kill(hosts ...*host) {
	hosts = slices.Clone(hosts)
	f.load.stop(hosts...)
	for _, h := range hosts {
		h.process.Kill()
		f.forget(h)
	}
}

// terminate ends a host as a shutdown does.
func (f *fleet) terminate(h *host) {
	f.load.stop(h)
	f.must(h.process.Stop(waitLimit))
	f.forget(h)
}

func (f *fleet) forget(h *host) {
	f.hosts = slices.DeleteFunc(f.hosts, func(other *host) bool { return other == h })
}

// withRole returns the running hosts of a role.
func (f *fleet) withRole(r role) []*host {
	return slices.DeleteFunc(slices.Clone(f.hosts), func(h *host) bool { return h.role != r })
}

// aServer returns a running server.
func (f *fleet) aServer() *host { return f.withRole(server)[0] }

// awaitReady waits until /readyz of the hosts answers 200.
func (f *fleet) awaitReady(hosts ...*host) {
	f.t.Helper()
	for _, h := range hosts {
		f.await("/readyz of "+h.name, func(ctx context.Context) error {
			if err := h.process.Exited(); err != nil {
				return err
			}
			return h.ready(ctx)
		})
	}
}

// awaitWell waits until p2pctl status ends with code 0 on every host, and all hosts see each other. It checks that the
// servers have one catalog.
func (f *fleet) awaitWell() {
	f.t.Helper()
	catalogs := map[string]bool{}
	for _, h := range f.hosts {
		var s adminapi.FarmStatus
		f.await("status of "+h.name, func(ctx context.Context) (err error) {
			if s, err = h.status(ctx); err != nil {
				return err
			}
			if s.Degraded {
				return fmt.Errorf("%s: %+v", s.Summary, s.Warnings)
			}
			s.Members = slices.DeleteFunc(s.Members, func(m adminapi.MemberStatus) bool { return !m.Answered })
			if len(s.Members) != len(f.hosts) {
				return fmt.Errorf("%d members answer; want %d", len(s.Members), len(f.hosts))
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
		f.t.Errorf("the servers have the catalogs %v; want one", catalogs)
	}
	f.await("code 0 of p2pctl status", func(ctx context.Context) error {
		_, err := f.hosts[0].p2pctl(ctx, "", "status")
		return err
	})
}

// operate runs p2pctl on a host and returns its output. The exit code must be 0.
func (f *fleet) operate(h *host, args ...string) string {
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
	var problems strings.Builder
	cmd.Stdin = strings.NewReader(input)
	cmd.Stderr = &problems
	out, err := cmd.Output()
	if err != nil {
		err = fmt.Errorf("p2pctl %s on %s: %w\n%s%s", strings.Join(args, " "), h.name, err, out, &problems)
	}
	return string(out), err
}

// status returns the farm's status as the host sees it, degraded or not.
func (h *host) status(ctx context.Context) (s adminapi.FarmStatus, err error) {
	out, err := h.p2pctl(ctx, "", "status", "-o", "json")
	if invalid := json.Unmarshal([]byte(out), &s); invalid != nil {
		return s, errors.Join(err, invalid)
	}
	return s, nil
}

func (h *host) ready(ctx context.Context) error {
	_, err := get(ctx, "http://"+h.ip+":5080/readyz")
	return err
}

func (h *host) registry() string { return "http://" + h.ip + ":5000" }

// get returns the body of a response with status 200. It uses a new connection, because hosts take over each other's
// addresses.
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

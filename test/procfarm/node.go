package procfarm

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/test/process"
)

const (
	requestTimeout = 5 * time.Second
	// stopGrace is how long a node may take to stop before it is killed.
	stopGrace = 30 * time.Second
	// tokenFile is the name of the join token file in a node's data directory.
	tokenFile = "token"
)

// A Node is one p2pd process, with its data directory and its addresses.
type Node struct {
	Name     string // IP address, plus the registry port if nodes share an address
	HostName string // node name within the farm
	Registry string // registry URL
	Log      string // path of the log
	Dir      string // data directory
	// Command is the command line that Start runs. It defaults to Config.Program. Tests may replace it, for example to
	// run p2pd under an emulator.
	Command []string

	cfg    Config
	listen addresses
	secret string // admin token
	socket string // admin API socket path
	admin  *adminclient.Client

	mu      sync.Mutex
	process *process.Process // nil before the first start
	server  bool
}

type addresses struct{ registry, peer, gossip, admin string }

// newNode prepares the node with index i and marks its addresses as taken.
func newNode(cfg Config, i int, taken map[string]bool) (*Node, error) {
	n := &Node{cfg: cfg, Dir: nodeDir(cfg, i), Command: []string{cfg.Program}, secret: rand.Text()}
	n.HostName = filepath.Base(n.Dir)
	n.Log = filepath.Join(n.Dir, "log")
	n.Name = fmt.Sprintf("127.0.%d.%d", cfg.Network, i+1)
	if cfg.OneAddress {
		n.Name = "127.0.0.1"
	}

	var err error
	if n.listen, err = freeAddresses(n.Name, cfg.FreePorts || cfg.OneAddress, taken); err != nil {
		return nil, fmt.Errorf("find addresses for node %d: %w", i, err)
	}
	if cfg.OneAddress {
		n.Name = n.listen.registry
	}
	n.Registry = "http://" + n.listen.registry

	n.socket = "/tmp/p2pd-" + rand.Text() + ".sock" // a path below n.Dir or TMPDIR can be too long for a socket
	if n.admin, err = adminclient.New("unix://" + n.socket); err != nil {
		return nil, err
	}

	if err := os.MkdirAll(n.Dir, 0o755); err != nil {
		return nil, err
	}
	return n, os.WriteFile(n.AdminTokenFile(), []byte(n.secret), 0o600)
}

func nodeDir(cfg Config, i int) string { return filepath.Join(cfg.Dir, fmt.Sprintf("node-%d", i)) }

// freeAddresses returns four unused addresses on host. It prefers p2pd's standard ports unless anyPorts is set.
func freeAddresses(host string, anyPorts bool, taken map[string]bool) (a addresses, err error) {
	for _, want := range []struct {
		address *string
		port    string
	}{{&a.registry, "5000"}, {&a.admin, "5080"}, {&a.gossip, "5946"}, {&a.peer, "5947"}} {
		var l net.Listener
		if !anyPorts {
			l, err = net.Listen("tcp", net.JoinHostPort(host, want.port))
		}
		if anyPorts || err != nil {
			l, err = net.Listen("tcp", net.JoinHostPort(host, "0"))
		}
		if err != nil {
			return a, err
		}
		defer func() { _ = l.Close() }() // keep the port reserved so it is not chosen twice

		*want.address = l.Addr().String()
		if taken[*want.address] { // assigned to a node that has not started yet
			return freeAddresses(host, true, taken)
		}
		taken[*want.address] = true
	}
	return a, nil
}

// environment returns the per-node settings and the overrides needed to run a farm on one machine.
func (n *Node) environment() []string {
	env := []string{
		"P2PD_NAME=" + n.HostName, "P2PD_DATA_DIR=" + n.Dir,
		"P2PD_REGISTRY_LISTEN=" + n.listen.registry, "P2PD_PEER_LISTEN=" + n.listen.peer,
		"P2PD_GOSSIP_LISTEN=" + n.listen.gossip,
		"P2PD_ADMIN_LISTEN=" + n.listen.admin, "P2PD_ADMIN_SOCKET=" + n.socket,
		"P2PD_ADMIN_TOKEN_FILE=" + n.AdminTokenFile(),
		"P2PD_CACHE_MIN_FREE=1MiB", "P2PD_HOSTED_MIN_FREE=1MiB", // the disk may be nearly full
		"P2PD_HOSTED_ANONYMOUS_WRITES=true",
		"PULLONCE_DEMO=true",
	}
	if !strings.Contains(n.cfg.Settings, "shutdown_grace") {
		env = append(env, "P2PD_REGISTRY_SHUTDOWN_GRACE=1s")
	}
	return append(env, "P2PD_TRUST_TOKEN_FILE="+filepath.Join(n.Dir, tokenFile))
}

// SetToken writes the node's token file. A running node picks up the new token within seconds.
func (n *Node) SetToken(t token.Token) error {
	n.mu.Lock()
	n.server = t.IsServer()
	n.mu.Unlock()
	return os.WriteFile(filepath.Join(n.Dir, tokenFile), []byte(t.Text()+"\n"), 0o600)
}

// IsServer reports whether the node's token is a server token.
func (n *Node) IsServer() bool {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.server
}

// AdminTokenFile returns the path of the file that contains the node's admin token.
func (n *Node) AdminTokenFile() string { return filepath.Join(n.Dir, "admin-token") }

// Start launches a stopped node with its existing data and addresses. It does not wait for the node to join the farm.
// The env argument lists extra environment variables as NAME=VALUE, which override the configuration file.
func (n *Node) Start(env ...string) error {
	cmd := exec.Command(n.Command[0], n.Command[1:]...)
	cmd.Args = append(cmd.Args, "--config", configFile(n.cfg))
	// Remove inherited P2PD_ variables, which would override the configuration file.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "P2PD_") })
	cmd.Env = slices.Concat(cmd.Env, n.environment(), env)

	p, err := process.Start(cmd, "the node at "+n.Name, n.Log)
	if err != nil {
		return err
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.process = p
	return nil
}

func (n *Node) running() *process.Process {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.process
}

// PID returns the process id.
func (n *Node) PID() int { return n.running().PID() }

// Signal sends a signal to the process. Use SIGSTOP to simulate a hung node whose connections stay open, and SIGCONT to
// resume it.
func (n *Node) Signal(s syscall.Signal) { n.running().Signal(s) }

// Kill kills the process and waits for it to exit.
func (n *Node) Kill() {
	if p := n.running(); p != nil {
		p.Kill()
	}
	n.removeSocket()
}

// Stop shuts the node down gracefully and waits for it to exit. After 30 seconds, it kills the node and returns an
// error.
func (n *Node) Stop() error {
	defer n.removeSocket()
	if p := n.running(); p != nil {
		return p.Stop(stopGrace)
	}
	return nil
}

// removeSocket removes the socket that a killed process leaves behind.
func (n *Node) removeSocket() { _ = os.Remove(n.socket) }

// Control returns a command that runs p2pctl against the node's admin socket.
func (n *Node) Control(ctx context.Context, p2pctl string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, p2pctl, args...)
	cmd.Env = append(os.Environ(), "P2PCTL_ADDRESS="+n.admin.Address())
	return cmd
}

// Status returns the node's own status.
func (n *Node) Status(ctx context.Context) (adminapi.NodeStatus, error) {
	s, err := n.admin.Node(ctx, requestTimeout)
	if err != nil {
		err = fmt.Errorf("get status of node %s: %w", n.Name, err)
	}
	return s, err
}

// Joined is like Status but also returns an error if the node has not joined the ring yet.
func (n *Node) Joined(ctx context.Context) (adminapi.NodeStatus, error) {
	s, err := n.Status(ctx)
	if err == nil && (s.State != "active" || s.Ring.Epoch == 0) {
		err = fmt.Errorf("node %s has not joined the hash ring yet (state %s)", n.Name, s.State)
	}
	return s, err
}

// AdminAccess returns the URL of the node's admin API, and its admin token.
func (n *Node) AdminAccess() (url, token string) { return "http://" + n.listen.admin, n.secret }

// GossipAddress returns the address of the node's gossip port.
func (n *Node) GossipAddress() string { return n.listen.gossip }

// Get fetches a path, such as /metrics or /debug/pprof/heap, from the node's admin socket.
func (n *Node) Get(ctx context.Context, path string) ([]byte, error) {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", n.socket)
	}
	client := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: dial}}

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost"+path, nil)
	if err != nil {
		return nil, err
	}
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }()

	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("GET %s on node %s: unexpected status %s", path, n.Name, resp.Status)
	}
	return io.ReadAll(resp.Body)
}

// Metrics returns the node's metrics, keyed by name and labels as in the Prometheus text format.
func (n *Node) Metrics(ctx context.Context) (map[string]float64, error) {
	page, err := n.Get(ctx, "/metrics")
	values := map[string]float64{}
	for line := range strings.Lines(string(page)) {
		end := strings.LastIndexByte(line, ' ')
		if value, err := strconv.ParseFloat(strings.TrimSpace(line[end+1:]), 64); err == nil {
			values[line[:end]] = value
		}
	}
	return values, err
}

// Admin returns a client for the node's admin API, with operator permissions.
func (n *Node) Admin() *adminclient.Client { return n.admin }

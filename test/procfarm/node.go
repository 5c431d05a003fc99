package procfarm

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/test/process"
)

const (
	askTimeout = 5 * time.Second
	// stopGrace is how long a node may take to stop before it is killed.
	stopGrace = 30 * time.Second
)

// A Node is one p2pd process, with its data directory and its addresses.
type Node struct {
	Name     string // its address, with the registry's port when several nodes share the address
	Registry string // URL
	Log      string // path of the log
	Dir      string // data directory

	program string
	listen  addresses
	gossip  string // where other nodes join
	secret  string // admin token
	admin   *adminapi.Client

	mu      sync.Mutex
	process *process.Process
}

// addresses are what one node listens on.
type addresses struct{ registry, peer, gossip, admin string }

// newNode chooses the addresses of the farm's node number i, counted from 0. The node has no configuration yet.
func newNode(cfg Config, i int) (*Node, error) {
	n := &Node{program: cfg.Program, Dir: filepath.Join(cfg.Dir, fmt.Sprintf("node-%d", i)), secret: rand.Text()}
	n.Log = filepath.Join(n.Dir, "log")
	n.Name = fmt.Sprintf("127.0.%d.%d", cfg.Network, i+1)
	if cfg.OneAddress {
		n.Name = "127.0.0.1"
	}
	var err error
	if n.listen, err = freeAddresses(n.Name, cfg.FreePorts || cfg.OneAddress); err != nil {
		return nil, fmt.Errorf("find addresses for node %d: %w", i, err)
	}
	if cfg.OneAddress {
		n.Name = n.listen.registry
	}
	n.Registry, n.gossip = "http://"+n.listen.registry, n.listen.gossip
	client, err := adminapi.NewClient("http://" + n.listen.admin)
	if err != nil {
		return nil, err
	}
	n.admin = client.WithToken(n.secret)
	return n, nil
}

// freeAddresses returns four addresses on host that nobody uses. The ports are those of p2pd where they are free, or any.
func freeAddresses(host string, anyPorts bool) (a addresses, err error) {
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
		defer func() { _ = l.Close() }() // only now, so that the four differ
		*want.address = l.Addr().String()
	}
	return a, nil
}

// configure writes the configuration file. Without seeds the node founds a farm.
func (n *Node) configure(cfg Config, seeds []string) error {
	if err := os.MkdirAll(n.Dir, 0o755); err != nil {
		return err
	}
	if err := os.WriteFile(n.secretFile(), []byte(n.secret), 0o600); err != nil {
		return err
	}
	var text strings.Builder
	line := func(format string, args ...any) { _, _ = fmt.Fprintf(&text, format+"\n", args...) }
	line("data_dir: %q", n.Dir)
	line("registry: {listen: %q, shutdown_grace: 1s}", n.listen.registry)
	line("peer: {listen: %q}", n.listen.peer)
	line("gossip: {listen: %q}", n.listen.gossip)
	line(`admin: {listen: %q, socket: "", token_file: %q}`, n.listen.admin, n.secretFile())
	if len(seeds) > 0 {
		line(`join: ["%s"]`, strings.Join(seeds, `", "`))
	}
	if cfg.NoTrust {
		line("trust: {mode: none}")
	}
	if cfg.Upstream != "" {
		line("upstreams: {docker.io: {url: %q}}", cfg.Upstream)
	}
	line("%s", cfg.Settings)
	return os.WriteFile(n.configFile(), []byte(text.String()), 0o644)
}

func (n *Node) configFile() string { return filepath.Join(n.Dir, "p2pd.yaml") }

// secretFile returns the path of the file with the admin token.
func (n *Node) secretFile() string { return filepath.Join(n.Dir, "admin-token") }

// isMember reports whether the node's directory has the certificate of a farm.
func (n *Node) isMember() bool {
	_, err := os.Stat(filepath.Join(n.Dir, "trust", "node.crt"))
	return err == nil
}

// Start starts a node that was killed or stopped, with its data and its addresses. env has variables for the process, such as
// "P2PD_PEER_ADVERTISE=127.0.0.1:9000", which override the configuration file. Start does not wait until the node has joined the farm. It
// fails when the program cannot be started.
func (n *Node) Start(env ...string) error {
	cmd := exec.Command(n.program, "--config", n.configFile())
	// Variables of the caller's would override the configuration file. The disk of this machine may be nearly full.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "P2PD_") })
	cmd.Env = append(cmd.Env, "P2PD_CACHE_MIN_FREE=1MiB", "P2PD_HOSTED_MIN_FREE=1MiB")
	cmd.Env = append(cmd.Env, env...)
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

// Signal sends the process a signal. SIGSTOP makes the node silent with open connections, and SIGCONT ends that.
func (n *Node) Signal(s syscall.Signal) { n.running().Signal(s) }

// Kill kills the process and waits until it has ended.
func (n *Node) Kill() { n.running().Kill() }

// Stop stops the node as an operator does, and waits until it has ended. It kills a node that takes longer than 30 s, and
// then returns an error.
func (n *Node) Stop() error { return n.running().Stop(stopGrace) }

// Control returns a command that runs the program p2pctl with the node's address and admin token.
func (n *Node) Control(ctx context.Context, p2pctl string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(ctx, p2pctl, args...)
	cmd.Env = append(os.Environ(), "P2PCTL_ADDRESS=http://"+n.listen.admin, "P2PCTL_ADMIN_TOKEN_FILE="+n.secretFile())
	return cmd
}

// Status returns the node's own status.
func (n *Node) Status(ctx context.Context) (adminapi.NodeStatus, error) {
	s, err := n.admin.Node(ctx, askTimeout)
	if err != nil {
		err = fmt.Errorf("status of the node at %s: %w", n.Name, err)
	}
	return s, err
}

// Joined returns the node's status, and an error while the node does not own a part of the ring.
func (n *Node) Joined(ctx context.Context) (adminapi.NodeStatus, error) {
	s, err := n.Status(ctx)
	if err == nil && (s.State != "active" || s.Ring.OwnedPartitions == 0) {
		err = fmt.Errorf("the node at %s is %s and owns nothing in the ring yet", n.Name, s.State)
	}
	return s, err
}

// AdminAccess returns the URL of the node's admin API, and its admin token.
func (n *Node) AdminAccess() (url, token string) { return "http://" + n.listen.admin, n.secret }

// Admin returns a client for the node's admin API, with an operator's rights.
func (n *Node) Admin() *adminapi.Client { return n.admin }

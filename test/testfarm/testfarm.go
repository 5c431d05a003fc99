// Package testfarm runs complete farms in virtual time, using a mock Docker Hub and real nodes with p2pd's default
// configuration, including TLS. Each [Node] has its own host on an in-memory network (simnet) and a disk with fault
// injection (baddisk). Create a [Farm] by calling [Start] inside [Test]:
//
//	func TestSomething(t *testing.T) {
//		testfarm.Test(t, func(t *testing.T) {
//			f := testfarm.Start(t, testfarm.Options{Servers: 3, Agents: 2})
//			d := testfarm.PutBlob(t, f, 1, 8*mib, "library/app") // a blob at the upstream
//			testfarm.PullAt(t, "library/app", d, f.Nodes...)
//			f.CutPower(f.Nodes[0])
//			time.Sleep(time.Minute) // takes a fraction of a second
//			testfarm.PullAt(t, "library/app", d, f.AddAgent(nil))
//			if got := testfarm.UpstreamBytes(f, d); got != 8*mib {
//				t.Errorf("upstream sent %d bytes; want %d", got, 8*mib)
//			}
//		})
//	}
//
// These tests belong in the farmtest subdirectory of the package under test. Inject faults with Farm.Kill,
// Farm.CutPower, Farm.Network, Farm.Hub, Node.Host and Node.Disk.
//
// Computation takes no virtual time, so the tests verify protocols but cannot measure CPU cost.
//
// Only the test's goroutine may add, stop or start nodes. Any goroutine may send requests.
package testfarm

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/fstest"

	"github.com/pullonce/pullonce/internal/blobstore/disk"
	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/simnet"
)

// joinName is the DNS name in every node's join setting. It resolves to the servers in Farm.Nodes.
const joinName = "farm.test"

// A Farm is a set of test nodes and a mock Docker Hub on a simulated network.
type Farm struct {
	Nodes []*Node // initially servers first, then agents
	Hub   *hub.Hub

	Network *simnet.Network
	HubHost *simnet.Host // has Docker Hub's DNS names and a public address
	Outside *simnet.Host // a host in the farm's LAN that runs no node

	ServerToken, AgentToken token.Token

	// Open creates each node. It defaults to node.Open.
	Open func(context.Context, node.Config, *slog.Logger) (Daemon, error)

	t         *testing.T
	dir       string
	log       *slog.Logger
	roots     *x509.CertPool // CAs that test clients trust
	seed      uint64
	hosts     int // number of hosts in the LAN
	upstreams int // number of upstream hosts other than HubHost
	everAdded []*Node
	expect    int      // number of servers that Start will add
	checksums sync.Map // maps blob digests to xxHash sums
}

// Options describe a farm.
type Options struct {
	Servers, Agents int
	Seed            uint64 // determines node IDs and therefore blob ownership
	Hub             hub.Config
	Change          func(i int, c *node.Config) // changes the configuration of node i before it starts; may be nil
	OnDisk          bool                        // keeps the data on disk even if a file system in memory is available
}

// Start starts a farm and waits until the ring and catalog have converged. It must be called inside Test. The farm
// stops when the test ends, and its log file is kept if the test fails.
func Start(t *testing.T, o Options) *Farm {
	t.Helper()
	f := newFarm(t, o.Hub, tempDir(t, o.OnDisk))
	f.Start(o)
	return f
}

// New returns a farm with no nodes. If the nodes' configuration depends on the farm's network or Hub, call New and then
// [Farm.Start].
func New(t *testing.T, cfg hub.Config) *Farm {
	t.Helper()
	return newFarm(t, cfg, tempDir(t, false))
}

func newFarm(t *testing.T, cfg hub.Config, dir string) *Farm {
	t.Helper()
	if bubbleOf(string(debug.Stack())) == "" {
		t.Fatal("testfarm.New and testfarm.Start must be called inside testfarm.Test")
	}

	f := &Farm{t: t, Network: simnet.New(), dir: dir, log: newLog(t)}
	f.Open = func(ctx context.Context, cfg node.Config, log *slog.Logger) (Daemon, error) {
		return node.Open(ctx, cfg, log)
	}
	t.Cleanup(f.Network.Close)

	f.Outside = f.AddHost()
	f.startHub(cfg)
	f.NewTokens()
	f.t.Cleanup(f.stopAll)
	return f
}

// Start adds the initial nodes to a farm created by New, and waits until the ring and catalog have converged. It
// ignores o.Hub and o.OnDisk.
func (f *Farm) Start(o Options) {
	f.t.Helper()
	f.expect = o.Servers
	f.seed = o.Seed
	for i := range o.Servers + o.Agents {
		add := f.Add
		if i >= o.Servers {
			add = f.AddAgent
		}
		add(func(c *node.Config) {
			if o.Change != nil {
				o.Change(i, c)
			}
		})
	}

	f.Settle()
	f.SettleCatalog(f.Nodes...)
}

// AddHost adds a host without a node to the farm's LAN.
func (f *Farm) AddHost() *simnet.Host {
	f.hosts++
	return f.Network.AddHost(netip.AddrFrom4([4]byte{10, 0, byte(f.hosts / 250), byte(1 + f.hosts%250)}))
}

func (f *Farm) startHub(cfg hub.Config) {
	f.t.Helper()
	const registry, auth, cdn = "registry-1.docker.io", "auth.docker.io", "cdn.docker.test"
	f.HubHost = f.Network.AddHost(netip.MustParseAddr("203.0.113.1"))
	for _, name := range []string{registry, auth, cdn} {
		f.Network.SetName(name, f.HubHost.IP())
	}

	cfg.Network = f.HubHost
	cfg.Listen = ":443"
	cfg.RegistryURL = "https://" + registry
	cfg.AuthURL = "https://" + auth + cfg.AuthListen // a test may give the token service its own port, such as ":8444"
	cfg.AuthListen = cmp.Or(cfg.AuthListen, hub.Same)
	cfg.CDNListen = ":8443"
	cfg.CDNURL = "https://" + cdn + ":8443"

	var caPEM []byte
	var err error
	cfg.TLS, caPEM, err = hub.SelfSigned(registry, auth, cdn)
	f.check(err)
	f.check(os.WriteFile(f.HubCAFile(), caPEM, 0o600))
	f.roots = x509.NewCertPool()
	f.roots.AppendCertsFromPEM(caPEM)

	f.Hub, err = hub.Start(cfg)
	f.check(err)
	f.t.Cleanup(func() { _ = f.Hub.Close() })
}

// HubCAFile returns the path of the certificate that clients of the Hub must trust.
func (f *Farm) HubCAFile() string { return filepath.Join(f.dir, "hub-ca.pem") }

// Client returns an HTTP client that dials from the given host and trusts the Hub.
func (f *Farm) Client(on *simnet.Host) *http.Client {
	transport := on.Transport()
	transport.TLSClientConfig = &tls.Config{RootCAs: f.roots, MinVersion: tls.VersionTLS12}
	return &http.Client{Transport: transport}
}

// Listen returns a TCP listener on the given host that stays open until the test ends. If address contains only a port,
// Listen uses the host's IP address so that other hosts can dial the listener's Addr.
func (f *Farm) Listen(on *simnet.Host, address string) net.Listener {
	f.t.Helper()
	if strings.HasPrefix(address, ":") {
		address = on.IP().String() + address
	}
	l, err := on.Listen(f.t.Context(), "tcp", address, nil)
	f.check(err)
	return l
}

// Serve starts an HTTP server on f.Outside and returns its URL. The server stops when the test ends.
func (f *Farm) Serve(handler http.HandlerFunc) string {
	f.t.Helper()
	l := f.Listen(f.Outside, ":0")
	server := &http.Server{Handler: handler}
	go func() { _ = server.Serve(l) }()
	f.t.Cleanup(func() { _ = server.Close() })
	return "http://" + l.Addr().String()
}

// Add starts another server without waiting for it to join; see Settle. change may be nil.
func (f *Farm) Add(change func(*node.Config)) *Node {
	f.t.Helper()
	return f.add(f.ServerToken, f.AddHost(), change)
}

// AddAgent is like Add but starts an agent.
func (f *Farm) AddAgent(change func(*node.Config)) *Node {
	f.t.Helper()
	return f.add(f.AgentToken, f.AddHost(), change)
}

func (f *Farm) add(role token.Token, on *simnet.Host, change func(*node.Config)) *Node {
	f.t.Helper()
	n := &Node{Config: f.config(role), Host: on, Disk: &baddisk.Disk{}, farm: f}
	if change != nil {
		change(&n.Config)
	}

	n.Start()
	f.Nodes = append(f.Nodes, n)
	f.everAdded = append(f.everAdded, n)
	f.publishServers()
	return n
}

// stopAll checks for leaks and then stops all nodes. It stops them concurrently, so that no time is spent on failovers.
func (f *Farm) stopAll() {
	for _, n := range f.everAdded {
		n.Disk.Repair()
	}
	f.checkLeaks()

	var stopping sync.WaitGroup
	for _, n := range f.everAdded {
		stopping.Go(n.Stop)
	}
	stopping.Wait()
}

// Replace removes old and starts a node with the same role and an empty disk on the given host. To reuse a stopped
// node's address, pass old.Host.
func (f *Farm) Replace(old *Node, on *simnet.Host, change func(*node.Config)) *Node {
	f.t.Helper()
	f.Remove(old)
	on.Reconnect()
	if old.IsServer() {
		return f.add(f.ServerToken, on, change)
	}
	return f.add(f.AgentToken, on, change)
}

// Remove removes a node from Nodes and from the join DNS record. It does not stop the node or notify its peers.
func (f *Farm) Remove(n *Node) {
	f.Nodes = f.Others(n)
	f.publishServers()
}

func (f *Farm) publishServers() {
	var servers []netip.Addr
	for _, n := range f.Servers() {
		servers = append(servers, n.Host.IP())
	}
	f.Network.SetName(joinName, servers...)
}

// config returns the configuration for a new node. It writes a minimal configuration file and loads it the same way as
// p2pd.
func (f *Farm) config(role token.Token) node.Config {
	f.t.Helper()
	name := fmt.Sprint("node-", len(f.everAdded))
	dir := filepath.Join(f.dir, name)
	f.check(os.Mkdir(dir, 0o700))

	lines := []string{
		"name: " + name,
		fmt.Sprintf("data_dir: %q", filepath.Join(dir, "data")),
		"join: [" + joinName + "]",
		"hosted: {anonymous_writes: true}",
		"backup: {max_age: 0}",
		fmt.Sprintf("upstreams: {docker.io: {ca_file: %q}}", f.HubCAFile()),
	}
	if servers := max(f.expect, len(f.Servers())+1); servers < 3 {
		lines = append(lines, fmt.Sprintf("catalog: {expect: %d}", servers))
	}
	f.writeToken(filepath.Join(dir, "token"), role)
	lines = append(lines, fmt.Sprintf("trust: {token_file: %q}", filepath.Join(dir, "token")))

	file := filepath.Join(dir, "p2pd.yaml")
	f.check(os.WriteFile(file, []byte(strings.Join(lines, "\n")), 0o600))
	loaded, err := config.Load(config.Sources{File: file, DiskBytes: baddisk.Size})
	f.check(err)
	loaded.Node.HostFiles = fstest.MapFS{} // as under systemd, on a host without an engine
	return loaded.Node
}

// Servers returns the server nodes in f.Nodes.
func (f *Farm) Servers() []*Node {
	return slices.DeleteFunc(slices.Clone(f.Nodes), func(n *Node) bool { return !n.IsServer() })
}

// Agents returns the agent nodes in f.Nodes.
func (f *Farm) Agents() []*Node { return f.Others(f.Servers()...) }

// Others returns the farm's nodes, excluding the given ones.
func (f *Farm) Others(except ...*Node) []*Node {
	return slices.DeleteFunc(slices.Clone(f.Nodes), func(n *Node) bool { return slices.Contains(except, n) })
}

func (f *Farm) check(err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// tempDir is like t.TempDir, but the path is short enough for a unix socket. Unless onDisk is set, it prefers a
// file system in memory, because the fsync calls of Raft and bbolt would take most of a test's time.
func tempDir(t *testing.T, onDisk bool) string {
	t.Helper()
	const inMemory = "/dev/shm"
	const minFree = 4 << 30
	parent := os.TempDir()
	if free, err := (disk.Kernel{}).Free(inMemory); err == nil && free > minFree && !onDisk {
		parent = inMemory
	}

	dir, err := os.MkdirTemp(parent, "pullonce-farm")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func logPattern(test string) string {
	return filepath.Join(os.TempDir(), "pullonce-farm-"+regexp.MustCompile(`\W`).ReplaceAllString(test, "_")+"-*.log")
}

// newLog returns a logger that writes to a file. The file is kept only if the test fails or panics. The -v flag enables
// debug logging.
func newLog(t *testing.T) *slog.Logger {
	t.Helper()
	file, err := os.CreateTemp(filepath.Split(logPattern(t.Name())))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = file.Close()
		if t.Failed() {
			t.Log("node logs saved to", file.Name())
			return
		}
		_ = os.Remove(file.Name())
	})

	level := slog.LevelInfo
	if testing.Verbose() {
		level = slog.LevelDebug
	}
	return slog.New(slog.NewTextHandler(file, &slog.HandlerOptions{Level: level}))
}

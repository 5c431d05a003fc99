package testfarm

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/sha256"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/baddisk"
	"github.com/pullonce/pullonce/test/simnet"
	"github.com/pullonce/pullonce/transfer"
)

// A Daemon is the subset of *node.Node that tests use. The interface speeds up test builds, because the generic types
// in node.Node need not be recompiled for each package.
type Daemon interface {
	Run(ctx context.Context) error
	Ready() <-chan struct{}
	Reload()
	ID() string
	IsServer() bool
	RegistryAddresses() []string
	ContainerAddress() string
	GossipAddress() string
	Ring() (hash uint64, members int)
	Transfer() transfer.Stats
}

// A Node is a simulated host that runs p2pd. It keeps its address and data directory across restarts.
type Node struct {
	Daemon // replaced each time the node starts
	Config node.Config
	Host   *simnet.Host
	// WrapNetwork, if set, wraps the node's network. It takes effect at the next start.
	WrapNetwork func(hostnet.Network) hostnet.Network
	Disk        *baddisk.Disk

	farm        *Farm
	process     *simnet.Process // owns the running node's sockets
	cancel      context.CancelFunc
	done        chan error // nil while the node is stopped
	poweredOff  bool
	farmChanges int // makes the key differ in each farm
}

// Name returns the node's name as shown in logs and status output.
func (n *Node) Name() string { return n.Config.Name }

func (n *Node) isRunning() bool { return n.done != nil }

// Start starts a stopped node and waits until its registry accepts requests.
func (n *Node) Start() {
	f := n.farm
	f.t.Helper()
	if n.poweredOff {
		n.poweredOff = false
		n.Host.Reconnect()
	}

	n.process = n.Host.NewProcess()
	cfg := n.Config
	cfg.Network = n.process
	cfg.Store.Syscalls = n.Disk
	if n.WrapNetwork != nil {
		cfg.Network = n.WrapNetwork(n.process)
	}
	cfg.Trust.NewKey = func() (*ecdsa.PrivateKey, error) {
		input := fmt.Sprintf("%d %s", f.seed, n.Name())
		stored, _ := os.ReadFile(filepath.Join(cfg.DataDir, "trust", "identity.json"))
		if bytes.Contains(stored, []byte(strconv.Quote(n.Name()))) { // the node is changing farms
			n.farmChanges++
			input += fmt.Sprint(" ", n.farmChanges)
		}
		secret := sha256.Sum256([]byte(input))
		return ecdsa.ParseRawPrivateKey(elliptic.P256(), secret[:])
	}
	cfg.Catalog.BeforeSync = func() error {
		n.Disk.AwaitThaw()
		return nil
	}

	opened, err := f.Open(f.t.Context(), cfg, f.log.With(slog.String("host", n.Name())))
	f.check(err)

	ctx, cancel := context.WithCancel(context.WithoutCancel(f.t.Context()))
	done := make(chan error, 1)
	go func() { done <- opened.Run(ctx) }()
	select {
	case <-opened.Ready():
		n.Daemon = opened
		n.cancel = cancel
		n.done = done
	case err := <-done:
		cancel()
		f.t.Fatalf("%s exited during startup: %v", n.Name(), err)
	}
}

// Stop shuts the node down gracefully, as on SIGTERM, and waits for it to exit. It does nothing if the node is not
// running.
func (n *Node) Stop() {
	if !n.isRunning() {
		return
	}
	n.cancel()
	if err := n.wait(); err != nil {
		n.farm.t.Errorf("%s: Run() = %v after graceful shutdown; want nil", n.Name(), err)
	}
}

// stopTimeout is how long to wait for a node to exit before panicking.
const stopTimeout = 10 * time.Minute

// wait waits for Run to return and then closes any remaining sockets, as a process exit would.
func (n *Node) wait() error {
	defer func() {
		time.Sleep(time.Millisecond) // let buffered data drain on fast links
		n.process.Kill()
		n.cancel()
		n.done = nil
	}()
	select {
	case err := <-n.done:
		return err
	case <-time.After(stopTimeout):
		panic("timed out waiting for " + n.Name() + " to exit")
	}
}

// Restart calls Stop and Start.
func (n *Node) Restart() {
	n.farm.t.Helper()
	n.Stop()
	n.Start()
}

// Kill terminates running nodes simultaneously, like kill -9: their connections are reset and nothing more is written
// to disk. It returns after a few virtual seconds, once they can be restarted.
func (f *Farm) Kill(nodes ...*Node) {
	f.t.Helper()
	f.crash(nodes, false)
}

// CutPower is like Kill, but the hosts are unreachable until restarted and their blob stores lose all unsynced data.
func (f *Farm) CutPower(nodes ...*Node) {
	f.t.Helper()
	f.crash(nodes, true)
}

// crash implements Kill and CutPower. Because goroutines cannot be killed, crash copies the data directories, shuts the
// nodes down, and then restores the copies. This discards anything written during shutdown.
func (f *Farm) crash(nodes []*Node, cutPower bool) {
	f.t.Helper()
	const suffix = ".crashed"
	synctest.Wait()
	for _, n := range nodes {
		f.check(n.copyDataDir(n.Config.DataDir+suffix, cutPower))
	}

	for _, n := range nodes {
		if cutPower {
			n.poweredOff = true
			n.Host.Disconnect()
		}
		n.process.Kill()
	}

	for _, n := range nodes {
		f.log.Info("host crashed", slog.String("host", n.Name()))
		n.cancel()
		n.Disk.Repair()
	}

	for _, n := range nodes {
		_ = n.wait() // errors after the crash are irrelevant
		n.Disk = &baddisk.Disk{}
		f.check(os.RemoveAll(n.Config.DataDir))
		f.check(os.Rename(n.Config.DataDir+suffix, n.Config.DataDir))
	}
}

func (n *Node) copyDataDir(to string, cutPower bool) error {
	return filepath.Walk(n.Config.DataDir, func(path string, info fs.FileInfo, err error) error {
		if err != nil {
			return err
		}

		target := to + strings.TrimPrefix(path, n.Config.DataDir)
		if info.IsDir() {
			return os.Mkdir(target, info.Mode().Perm())
		}

		content, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		if cutPower {
			n.Disk.ZeroUnsynced(path, content)
		}
		return errors.Join(os.WriteFile(target, content, info.Mode().Perm()),
			os.Chtimes(target, time.Time{}, info.ModTime()))
	})
}

// NewTokens generates new join tokens, as p2pctl init does. Existing nodes keep their old tokens until Node.ChangeToken
// is called.
func (f *Farm) NewTokens() {
	secret := token.NewSecret()
	f.ServerToken = secret.ServerToken()
	f.AgentToken = secret.NewAgentToken(time.Time{})
}

// RotateTokens moves all nodes to a new farm, and gives the servers time to bootstrap an empty catalog.
func (f *Farm) RotateTokens() {
	f.t.Helper()
	f.NewTokens()
	for _, n := range f.Servers() {
		n.ChangeToken(f.ServerToken)
	}
	for _, n := range f.Agents() {
		n.ChangeToken(f.AgentToken)
	}
	time.Sleep(time.Minute)
}

func (f *Farm) writeToken(path string, t token.Token) {
	f.t.Helper()
	f.check(os.WriteFile(path, []byte(t.Text()+"\n"), 0o600))
}

// ChangeToken replaces a running node's token file and waits for the node to exit with node.ErrRestart. It then
// restarts the node, as p2pd does.
func (n *Node) ChangeToken(t token.Token) {
	n.farm.t.Helper()
	n.farm.writeToken(n.Config.Trust.TokenFile, t)
	n.AwaitRestart()
}

// AwaitRestart waits for a running node to exit with node.ErrRestart, and then restarts it, as p2pd does.
func (n *Node) AwaitRestart() {
	n.farm.t.Helper()
	if err := n.wait(); !errors.Is(err, node.ErrRestart) {
		n.farm.t.Errorf("%s: Run() = %v; want %v", n.Name(), err, node.ErrRestart)
	}
	n.Start()
}

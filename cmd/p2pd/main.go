// Command p2pd runs one node of a Pullonce farm.
//
// The node itself is implemented in package node. This command loads its configuration, integrates it with systemd
// (serviceManager), and reloads its credentials (reloader). Start reading at runNode.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"sync"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/support/filestat"
	"github.com/pullonce/pullonce/internal/support/helptext"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/version"
	"github.com/pullonce/pullonce/node"
)

const (
	exitOK     = 0
	exitFailed = 1
	exitUsage  = 2 // invalid arguments or configuration; restarting will not help
)

// gcPercent is the value for debug.SetGCPercent. The heap consists mostly of reused buffers, so the default of 100
// could double memory use at the expense of the host's workload.
const gcPercent = 30

// gcBallast is the size in bytes of a heap ballast, an unused allocation that makes garbage collection less frequent.
// The ballast uses no physical memory. Without it, garbage collection takes a third of the CPU time during a node's
// first pull.
const gcBallast = 32 << 20

// ballastBytes is the size of a second heap ballast (see gcBallast), allocated before the node opens. Without it, a
// node with a small heap would collect garbage after every MiB allocated, which adds latency.
const ballastBytes = 16 << 20

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

// run runs p2pd until it finishes or ctx is cancelled, prints any error to stderr, and returns the exit code. The code
// is exitUsage if the arguments, configuration or trust setup are invalid, or if there is a port conflict on first
// start. Other errors result in exitFailed.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	cmd := newCommand(stdout, stderr)
	cmd.SetArgs(args)
	cmd.SetOut(stdout)
	cmd.SetErr(stderr)

	err := cmd.ExecuteContext(ctx)
	if err == nil {
		return exitOK
	}

	_, _ = fmt.Fprintln(stderr, "p2pd:", err)
	if _, bad := errors.AsType[*config.Error](err); bad ||
		errors.Is(err, errUsage) || errors.Is(err, errFirstStart) || errors.Is(err, node.ErrTrustSetup) {
		return exitUsage
	}
	return exitFailed
}

var errUsage = errors.New("see p2pd --help")

// errFirstStart marks a port conflict during a node's first start. p2pd then exits with exitUsage, so that systemd does
// not restart it. Otherwise, p2pd would keep retrying, and could steal the port from the program that uses it when that
// program restarts.
var errFirstStart = errors.New("p2pd will not retry automatically: resolve the port conflict, then start it again")

const examples = `  p2pd --data-dir ./.p2pd
  p2pd --join 10.0.0.11:5946 --token-file /etc/p2pd/token

  # Mirror a local registry as own.example, then pull images as localhost:5000/own.example/team/app
  P2PD_UPSTREAMS_OWN_EXAMPLE_URL=http://127.0.0.1:5001 p2pd`

func newCommand(stdout, stderr io.Writer) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "p2pd",
		Short: "Run a node of the Pullonce peer-to-peer image cache",
		Long: "p2pd serves the Registry v2 API to this host's container engine and shares layers with the other " +
			"nodes in its farm.\n\nFor a full description of all settings, see configuration.md in the documentation.",
		Args: func(cmd *cobra.Command, args []string) error {
			if err := cobra.NoArgs(cmd, args); err != nil {
				return fmt.Errorf("%w: %w", err, errUsage)
			}
			return nil
		},
		Example:       examples,
		SilenceUsage:  true,
		SilenceErrors: true,
		Version:       version.String(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			cfg, err := load(cmd)
			if err != nil {
				return err
			}

			reread := func() (config.Config, error) { return load(cmd) }
			return runNode(cmd.Context(), cfg, reread, stdout, stderr)
		},
	}

	cmd.SetFlagErrorFunc(func(_ *cobra.Command, err error) error { return fmt.Errorf("%w: %w", err, errUsage) })
	config.AddFlags(cmd.Flags())
	helptext.HideBooleanValues(cmd)
	cmd.AddCommand(newCheck(stdout), newBackupDir(stdout), newReserve(), newProxy(stderr))
	return cmd
}

// runNode runs the node until ctx is done, reopening it whenever its token or address changes. The registry's listening
// sockets stay open while the node reopens, so no connections are refused. The reread function loads the current
// configuration from disk.
func runNode(
	ctx context.Context, cfg config.Config, reread func() (config.Config, error), stdout, stderr io.Writer,
) error {
	log := newLogger(cfg.Log, stderr)
	manager := newServiceManager(log)
	defer context.AfterFunc(ctx, manager.stopping)()

	if manager.socket != "" { // under systemd, let the node check that the host's engine uses the mirror
		cfg.Node.HostFiles = os.DirFS("/")
	}
	cfg.Node.HostsDir = os.Getenv(engineconfig.HostsDirEnv)
	if listen, err := netip.ParseAddrPort(cfg.Node.PeerListen); err == nil {
		cfg.Node.Network = hostnet.OS{Source: listen.Addr(), Cluster: cfg.ClusterDNS}
	}

	probing := cfg // check ports with temporary sockets, which the manager does not keep open
	probing.Node.ListenRegistry = func(network, address string) (net.Listener, error) {
		return manager.newListener(ctx, network, address)
	}
	if manager.socket != "" && engineconfig.HasNeverReserved() {
		if err := probing.Node.CheckPorts(ctx); err != nil {
			return errors.Join(err, errFirstStart)
		}
	}

	cfg.Node.ListenRegistry = func(network, address string) (net.Listener, error) {
		return manager.listen(ctx, network, address)
	}

	hangups := make(chan os.Signal, 1) // buffers a signal that arrives while no node is open
	signal.Notify(hangups, syscall.SIGHUP)
	defer signal.Stop(hangups)
	r := reloader{files: cfg.SecretFiles, hangups: hangups, afterSignal: func() {
		reportChanges(log, cfg, reread)
	}, log: log}

	err := serve(ctx, cfg, manager, r, stdout, stderr)
	for errors.Is(err, node.ErrRestart) {
		if ctx.Err() != nil {
			return nil
		}
		err = serve(ctx, cfg, manager, r, io.Discard, stderr) // print the banner only once
	}

	if err != nil {
		manager.release()
	}
	return annotateStartupError(ctx, probing, err)
}

// load reads the configuration from the command-line flags, the environment and the configuration file. Any error is of
// type *config.Error.
func load(cmd *cobra.Command) (config.Config, error) {
	cfg, err := config.Load(config.FromProcess().FromFlags(cmd.Flags()))
	cfg.Node.Version = version.String()
	return cfg, err
}

// serve opens a node, prints the banner, and runs the node until ctx is done. It also tunes the garbage collector and
// scheduler, notifies systemd, and reloads credentials on SIGHUP or a file change.
//
// It returns nil after a normal shutdown. If it returns node.ErrRestart, the caller should call it again.
func serve(
	ctx context.Context, cfg config.Config, manager *serviceManager, r reloader, stdout, stderr io.Writer,
) error {
	defer runtime.KeepAlive(make([]byte, ballastBytes))
	log := newLogger(cfg.Log, stderr)

	if err := requestShortTimeSlices(); err != nil {
		log.LogAttrs(ctx, slog.LevelWarn, "cannot tune CPU scheduling; the node may respond slowly under high load",
			slog.Any("error", err))
	}

	n, err := node.Open(ctx, cfg.Node, log)
	if err != nil {
		return err
	}
	printBanner(stdout, n, cfg.Node)

	debug.SetGCPercent(gcPercent)
	defer runtime.KeepAlive(make([]byte, gcBallast))

	r.reload = func() { manager.reload(n, n.Reload) }
	watching, stop := context.WithCancel(ctx)
	var watchers sync.WaitGroup
	watchers.Go(func() { r.run(watching) })
	watchers.Go(func() { manager.monitor(watching, n) })
	defer watchers.Wait()
	defer stop()

	return n.Run(ctx)
}

// annotateStartupError adds detail to a startup error, such as the PID that has locked the data directory, or the full
// list of addresses that are in use. The node must already be closed.
func annotateStartupError(ctx context.Context, cfg config.Config, err error) error {
	if locked, ok := errors.AsType[*blobstore.LockedError](err); ok {
		return fmt.Errorf("another p2pd (pid %d) is already using the data directory %s", locked.PID, locked.Dir)
	}
	if _, ok := errors.AsType[*node.AddressError](err); ok {
		if all := cfg.Node.CheckPorts(ctx); all != nil {
			return all
		}
	}
	return err
}

// newLogger returns a logger that writes to w in the configured format. The "auto" format is text if w is a terminal,
// and JSON otherwise.
func newLogger(cfg config.Log, w io.Writer) *slog.Logger {
	options := &slog.HandlerOptions{Level: cfg.Level}
	autoJSON := cfg.Format == "auto" && !filestat.IsCharDevice(w)
	if cfg.Format == "json" || autoJSON {
		return slog.New(slog.NewJSONHandler(w, options))
	}
	return slog.New(slog.NewTextHandler(w, options))
}

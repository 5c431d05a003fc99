// Command p2pengine pulls images into the host's container engine as directed by the local node.
//
// It is a separate program because it needs the engine's socket, which p2pd must not be able to access. It pulls by
// digest, moves tags, and reports which images are running. It never starts or stops containers or listens on a port.
// Only --purge deletes images or containers, and the node cannot request a purge.
//
// Start reading at worker, the reconciliation loop, which accesses each engine through a driver. With --fast-start,
// p2pengine is also a containerd snapshotter; see package snapshotter.
package main

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/spf13/cobra"
	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/cmd/p2pengine/snapshotter"
	"github.com/pullonce/pullonce/internal/admin/adminclient"
	"github.com/pullonce/pullonce/internal/admin/doctor"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/rollout/p2pengineapi"
	"github.com/pullonce/pullonce/internal/support/helptext"
	"github.com/pullonce/pullonce/internal/support/version"
)

const exitFailed, exitUsage = 1, 2

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	code := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(code)
}

type options struct {
	socket       string
	nodeUsers    []int
	engineSocket string // defaults to the first of defaultSockets that exists
	hostsDir     string // defaults to containerd's config_path
	space        spaceCheck
	fastStart    bool
	purge        bool
	snapshotter  snapshotter.Config
}

// run runs p2pengine until ctx is done, and returns the exit code. If the node or engine is down, it keeps retrying.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	var o options
	log := slog.New(slog.NewTextHandler(stderr, nil))
	code := 0
	cmd := &cobra.Command{
		Use:     "p2pengine",
		Short:   "Preload images into the container engine (p2pctl warm --engine) and mount layers for fast start",
		Args:    cobra.NoArgs,
		Version: version.String(),
		Run: func(cmd *cobra.Command, _ []string) {
			if err := serve(cmd.Context(), o, log); err != nil {
				log.Error("p2pengine failed", slog.Any("error", err))
				code = exitFailed
			}
		},
		SilenceUsage:  true,
		SilenceErrors: true,
	}

	flags := cmd.Flags()
	flags.StringVar(&o.socket, "socket", adminclient.RunDir+"/p2pd.sock", "path to the node's Unix socket")
	flags.IntSliceVar(&o.nodeUsers, "node-user", nil,
		"additional UIDs that the node may run as; "+
			"root, the current user and the owners of /run/p2pd and /var/lib/p2pd are always trusted")
	flags.StringVar(&o.snapshotter.NodeDir, "node-dir", adminclient.StateDir,
		"path to the node's data directory (data_dir); the snapshotter creates hard links to the layers in it")

	flags.StringVar(&o.engineSocket, "engine-socket", "",
		"path to the Docker, containerd or Podman socket (default: the first standard socket that exists)")
	flags.StringVar(&o.hostsDir, "hosts-dir", "",
		"directory that contains containerd's hosts.toml files (default: read from /etc/containerd/config.toml)")
	flags.StringVar(&o.space.dir, "storage-dir", "",
		"directory to check for free space before a pull (default: the storage directory that the engine reports)")
	flags.Float64Var(&o.space.factor, "space-factor", 4,
		"free space required for a pull, as a multiple of the compressed image size; 0 disables the check")

	flags.BoolVar(&o.fastStart, "fast-start", false, "run a containerd snapshotter that mounts unpacked layers")
	flags.StringVar(&o.snapshotter.Socket, "snapshotter-socket", engineconfig.SnapshotterSocket,
		"the socket that the snapshotter listens on")
	flags.StringVar(&o.snapshotter.Dir, "snapshotter-dir", engineconfig.SnapshotterDir,
		"directory where the snapshotter stores layers and containers")
	flags.StringVar(&o.snapshotter.ContainerdSocket, "containerd-socket", "/run/containerd/containerd.sock",
		"socket of the containerd instance that uses the snapshotter")
	flags.Var(&o.snapshotter.OriginalLayers, "original-layers",
		"whether to store the original layers, which docker save and docker push need: 'keep' or 'skip' "+
			"(default: 'skip' for CRI clients such as Kubernetes, otherwise 'keep')")
	flags.StringVar(&o.snapshotter.InodeNumbers, "inode-numbers", os.Getenv("P2PENGINE_INODE_NUMBERS"),
		"inode numbering in containers: 'stable' (64-bit) or 'small'; can also be set with P2PENGINE_INODE_NUMBERS "+
			"(default: 'stable' for CRI clients such as Kubernetes, otherwise 'small')")
	flags.BoolVar(&o.purge, "purge", false,
		"delete all containers and layers that use fast start, then exit (used by p2pctl setup --undo --fast-start)")

	helptext.HideBooleanValues(cmd)
	cmd.SetArgs(args)
	cmd.SetOut(stdout)
	cmd.SetErr(stderr)
	if err := cmd.ExecuteContext(ctx); err != nil {
		_, _ = fmt.Fprintf(stderr, "p2pengine: %v: see p2pengine --help\n", err)
		return exitUsage
	}
	return code
}

// serve runs the worker until ctx is done. With --fast-start, it also runs the snapshotter. With --purge, it instead
// deletes the fast start data and returns.
func serve(ctx context.Context, o options, log *slog.Logger) error {
	if o.purge {
		return purge(ctx, o)
	}

	if n := o.snapshotter.InodeNumbers; n != "" && n != snapshotter.StableInodes && n != snapshotter.SmallInodes {
		return fmt.Errorf("invalid --inode-numbers value %q: must be 'stable' or 'small'", n)
	}

	socket, err := filepath.Abs(o.socket)
	if err != nil {
		return err
	}
	client, err := adminclient.New("unix://" + socket)
	if err != nil {
		return err
	}
	client.TrustedUsers = append(adminclient.InstalledUsers(), o.nodeUsers...)
	client.UserAgent = "p2pengine"

	connect := func(ctx context.Context) (driver, error) { return connectEngine(ctx, o.engineSocket, o.hostsDir) }
	node := localNode{Client: client}
	tasks, ctx := errgroup.WithContext(ctx)
	if o.fastStart {
		if node.snapshotter, err = snapshotter.Open(ctx, o.snapshotter, client, log); err != nil {
			return fmt.Errorf("start the snapshotter: %w", err)
		}
		o.space.snapshotterDir = o.snapshotter.Dir
		tasks.Go(func() error { return node.snapshotter.Run(ctx) })
	}

	_, _ = daemon.SdNotify(false, daemon.SdNotifyReady) // systemd delays starting containerd until this notification
	newWorker(node, connect, o.space, log).run(ctx)
	return tasks.Wait()
}

// localNode implements node using the local p2pd's admin API.
type localNode struct {
	*adminclient.Client
	snapshotter *snapshotter.Snapshotter // nil without fast start
}

// EngineOrders adds the snapshotter's state to the report and sends it to the node. The node responds with the images
// to pull and tag.
func (n localNode) EngineOrders(ctx context.Context, r p2pengineapi.Report) (p2pengineapi.Orders, error) {
	r.FastStart = n.snapshotter != nil
	if r.FastStart && n.snapshotter.MountError() != nil {
		r.MountError = n.snapshotter.MountError().Error()
	}
	return n.Client.EngineOrders(ctx, r)
}

func (n localNode) mirror(ctx context.Context) (engineconfig.Mirror, error) {
	status, err := n.Node(ctx, callTimeout)
	if err != nil {
		return engineconfig.Mirror{}, err
	}
	return doctor.MirrorOf(status)
}

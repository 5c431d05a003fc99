//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/procfarm"
)

const (
	stallTime = 5 * time.Second

	busyHosts = 32
	busyBytes = 20e6
	// busyPercent is the CPU quota of a node on a busy host, as a percentage of one core.
	busyPercent = 2
)

const withoutFault = "without the fault"

// compareFault measures the same pull with and without a fault.
func (b *bench) compareFault(r *result, what string, pull func(withFault bool) (rollout, error)) error {
	var healthy, faulty rollout
	err := b.alternate(
		func() (err error) { healthy, err = pull(false); return err },
		func() (err error) { faulty, err = pull(true); return err },
	)
	if err != nil {
		return err
	}

	r.add(what, "s", faulty.seconds).compare(withoutFault, healthy.seconds)
	r.add(fromUpstream, "MB", faulty.upstreamMB).compare(withoutFault, healthy.upstreamMB)
	return nil
}

// A fault disrupts a site during a pull. It returns once the disruption is over or, if permanent, has taken effect.
type fault func(context.Context) error

// injectHalfway injects the fault f when the upstream has sent half of the image. It does nothing if f is nil. The
// caller must call end after the pull; end returns an error if f failed or never ran.
func (s *site) injectHalfway(ctx context.Context, f fault) (end func() error) {
	if f == nil {
		return func() error { return nil }
	}

	pulling, stop := context.WithCancel(ctx)
	var group errgroup.Group
	group.Go(func() error {
		for s.hub.Stats().SocketBytes < s.image.UniqueBytes()/2 {
			if sleep.For(pulling, 20*time.Millisecond) != nil {
				return errors.New("the pull ended before the fault")
			}
		}
		return f(ctx)
	})

	return func() error {
		stop()
		return group.Wait()
	}
}

func measureOwnerDies(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(siteBytes, 1)
	if err != nil {
		return err
	}

	what := fmt.Sprintf("Time for %d hosts to pull a %s layer when the node downloading it fails halfway through",
		siteHosts, megabytes(image.UniqueBytes()))
	return b.compareFault(r, what, func(withFault bool) (pulled rollout, err error) {
		err = b.withSite(ctx, image, func(s *site) error {
			if err := s.startNodes(ctx); err != nil {
				return err
			}

			var f fault
			if withFault {
				f = s.killOwner
			}
			pulled, err = s.pullThroughNodes(ctx, r, f)
			return err
		})
		return pulled, err
	})
}

// killOwner kills the node that has downloaded the most from the upstream.
func (s *site) killOwner(ctx context.Context) error {
	var most int64
	for i, h := range s.hosts {
		admin, err := h.Admin()
		if err != nil {
			return err
		}
		status, err := admin.Node(ctx, 5*time.Second)
		if err != nil {
			return err
		}

		if status.Upstream.BytesReceived >= most {
			s.killed = s.nodes[i]
			most = status.Upstream.BytesReceived
		}
	}

	s.killed.Kill()
	return nil
}

func measureDisksStall(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(siteBytes, 5)
	if err != nil {
		return err
	}
	what := fmt.Sprintf("Time for %d hosts to pull a %s image when all disks stall for %.0f seconds",
		siteHosts, megabytes(image.UniqueBytes()), stallTime.Seconds())
	return b.compareFault(r, what, func(withFault bool) (rollout, error) {
		return b.pullOnLoopDisk(ctx, r, image, withFault)
	})
}

// pullOnLoopDisk pulls the image on a site whose nodes share a loop-mounted file system. If stall is true, it freezes
// the file system during the pull.
func (b *bench) pullOnLoopDisk(
	ctx context.Context, r *result, image *images.Image, stall bool,
) (pulled rollout, err error) {
	disk, err := os.MkdirTemp(b.workDir, "disk-")
	if err != nil {
		return pulled, err
	}

	const mount = `truncate -s 8G "$1.img" && mkfs.ext4 -q "$1.img" && mount -o loop "$1.img" "$1"`
	if err := shell(ctx, mount, disk); err != nil {
		return pulled, err
	}
	defer func() { err = errors.Join(err, shell(ctx, `umount "$1" && rm "$1.img"`, disk)) }()

	var f fault
	if stall {
		f = func(ctx context.Context) error { return freeze(ctx, disk) }
	}

	err = b.withSite(ctx, image, func(s *site) error {
		for _, h := range s.hosts {
			data := filepath.Join(disk, h.Name())
			if err := errors.Join(os.Mkdir(data, 0o755), os.Symlink(data, filepath.Join(h.Dir(), "p2pd"))); err != nil {
				return err
			}
		}

		if err := s.startNodes(ctx); err != nil {
			return err
		}
		pulled, err = s.pullThroughNodes(ctx, r, f)
		return err
	})
	return pulled, err
}

// freeze blocks writes to a file system for stallTime, including the time that fsfreeze spends flushing.
func freeze(ctx context.Context, disk string) error {
	end := time.Now().Add(stallTime)
	if err := shell(ctx, `fsfreeze --freeze "$1"`, disk); err != nil {
		return err
	}
	err := sleep.For(ctx, time.Until(end))
	return errors.Join(err, shell(ctx, `fsfreeze --unfreeze "$1"`, disk))
}

// shell runs a script to completion, even if ctx is cancelled, so that no disk stays frozen or mounted.
func shell(ctx context.Context, script, arg string) error {
	out, err := exec.CommandContext(context.WithoutCancel(ctx), "sh", "-c", script, "sh", arg).CombinedOutput()
	if err != nil {
		return fmt.Errorf("%s: %w: %s", script, err, out)
	}
	return nil
}

func measureBusyHosts(ctx context.Context, b *bench, r *result) error {
	image, err := b.randomImage(busyBytes, 5)
	if err != nil {
		return err
	}

	what := fmt.Sprintf("Time for %d hosts to pull a %s image when each node is limited to %d%% of a CPU core",
		busyHosts, megabytes(image.UniqueBytes()), busyPercent)
	return b.compareFault(r, what, func(busy bool) (pulled rollout, err error) {
		err = b.withUpstream(image, func(upstream *hub.Hub, cfg procfarm.Config) error {
			cfg.Agents = busyHosts - servers
			return withFarm(ctx, cfg, func(nodes []*procfarm.Node) error {
				pulled.seconds, err = b.pullWhileBusy(ctx, nodes, busy)
				pulled.upstreamMB = sentMB(upstream)
				return err
			})
		})
		return pulled, err
	})
}

// pullWhileBusy pulls the image through all nodes. If busy is true, it limits each node's CPU with a cgroup and kills
// the nodes after the pull.
func (b *bench) pullWhileBusy(ctx context.Context, nodes []*procfarm.Node, busy bool) (seconds float64, err error) {
	if err := sleep.For(ctx, announceTime); err != nil {
		return 0, err
	}
	touchMemory(b.size(2 * busyHosts * busyBytes))

	label := "healthy"
	if busy {
		label = "fault"
		for _, n := range nodes {
			group, createErr := newBusyCgroup(n.HostName)
			if createErr != nil {
				return 0, createErr
			}
			defer func() {
				n.Kill()
				err = errors.Join(err, netfarm.RemoveCgroups(context.WithoutCancel(ctx), group))
			}()

			if err := os.WriteFile(filepath.Join(group, "cgroup.procs"), []byte(strconv.Itoa(n.PID())), 0); err != nil {
				return 0, err
			}
		}
	}

	defer b.startProfiles(ctx, label, adminSockets(nodes...)...)()
	return pullThrough(ctx, nodes)
}

// newBusyCgroup creates a cgroup whose processes get busyPercent of a core, and returns its directory.
func newBusyCgroup(name string) (string, error) {
	root := "/sys/fs/cgroup/cpu"
	quotaFile := "cpu.cfs_quota_us"
	if _, err := os.Stat(root); err != nil { // fall back to cgroup v2
		root = "/sys/fs/cgroup"
		quotaFile = "cpu.max"
	}

	group := filepath.Join(root, fmt.Sprintf("p2p-bench-%d-%s", os.Getpid(), name))
	if err := os.Mkdir(group, 0o755); err != nil {
		return "", err
	}

	quota := strconv.Itoa(busyPercent * 1000) // microseconds per 100 ms, the default period
	if err := os.WriteFile(filepath.Join(group, quotaFile), []byte(quota), 0); err != nil {
		return "", errors.Join(err, os.Remove(group))
	}
	return group, nil
}

func missingCPULimit(context.Context) error {
	group, err := newBusyCgroup("probe")
	if err != nil {
		return fmt.Errorf("it needs root and the cpu controller of cgroups: %w", err)
	}
	return os.Remove(group)
}

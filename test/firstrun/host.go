package firstrun

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"syscall"
	"time"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/netfarm"
)

const container = "app"

// A Host is a simulated machine that runs an agent and a Docker daemon.
type Host struct {
	farm   *Farm
	host   *netfarm.Host
	node   *netfarm.Node // nil if created by AddFileServerHost
	engine *netfarm.Engine
}

// AddHost adds a host with an empty cache and a fresh Docker daemon. The originals argument sets p2pengine's
// --original-layers flag. An empty value disables fast start.
func (f *Farm) AddHost(ctx context.Context, originals engineconfig.OriginalLayers) (*Host, error) {
	token, err := f.server.JoinToken(ctx, false)
	if err != nil {
		return nil, err
	}

	h := &Host{farm: f}
	if h.host, err = f.net.AddHost(ctx, fmt.Sprint("h", len(f.nodes)), netfarm.NetworkLink{}); err != nil {
		return nil, err
	}
	if h.node, err = f.startNode(ctx, h.host, token); err != nil {
		return nil, err
	}

	spec := netfarm.EngineSpec{Programs: f.docker}
	if originals != "" {
		spec.P2pengine = f.cfg.P2pengine
		spec.OriginalLayers = originals
	}
	if h.engine, err = h.host.StartEngine(ctx, spec); err != nil {
		return nil, err
	}

	syscall.Sync() // flush pending writes so that they do not skew the measurement
	return h, nil
}

// A Run holds the measurements of one docker run, up to the point when the program is ready. Times are in seconds.
type Run struct {
	Pull    float64 // until Docker begins to create the container
	Start   float64 // from container creation until the program starts
	Program float64 // from program start until it is ready

	CPU           CPU
	MountedLayers int
}

// Seconds returns the time from docker run until the program is ready.
func (r Run) Seconds() float64 { return r.Pull + r.Start + r.Program }

// Run calls docker run, waits until the program is ready, and removes the container.
func (h *Host) Run(ctx context.Context) (Run, error) {
	before, err := h.readCPU()
	if err != nil {
		return Run{}, err
	}

	began := time.Now()
	client, err := h.host.Start(ctx, netfarm.Spec{Args: []string{
		"docker", "--host", "unix://" + h.engine.Docker.Socket(),
		"run", "--quiet", "--name", container, "--network", "none", "--cgroup-parent", h.host.Cgroup(),
		imageName,
	}})
	if err != nil {
		return Run{}, err
	}

	var program report
	err = wait(ctx, client, func(context.Context) error {
		log := client.Log()
		return json.Unmarshal([]byte(log[max(strings.LastIndexByte(log, '{'), 0):]), &program)
	})
	if err != nil {
		return Run{}, fmt.Errorf("wait for the container's program: %w", err)
	}

	after, err := h.readCPU(client.PID())
	if err != nil {
		return Run{}, err
	}

	created, err := h.created(ctx)
	if err != nil {
		return Run{}, err
	}
	mounted, err := h.engine.MountedLayers()
	if err != nil {
		return Run{}, err
	}

	_, err = h.engine.Docker.CLI(ctx, "rm", "--force", container)
	return Run{
		Pull:          created.Sub(began).Seconds(),
		Start:         program.Began - float64(created.UnixMicro())/1e6,
		Program:       program.Ready - program.Began,
		CPU:           after.since(before),
		MountedLayers: len(mounted),
	}, err
}

func (h *Host) created(ctx context.Context) (time.Time, error) {
	text, err := h.engine.Docker.CLI(ctx, "container", "inspect", "--format", "{{.Created}}", container)
	if err != nil {
		return time.Time{}, err
	}
	return time.Parse(time.RFC3339Nano, text)
}

// Pull calls docker pull, and returns its duration and the host's CPU time.
func (h *Host) Pull(ctx context.Context) (seconds float64, cpu CPU, err error) {
	before, err := h.readCPU()
	if err != nil {
		return 0, CPU{}, err
	}

	began := time.Now()
	if err := h.engine.Docker.Pull(ctx, imageName); err != nil {
		return 0, CPU{}, err
	}
	seconds = time.Since(began).Seconds()

	after, err := h.readCPU()
	return seconds, after.since(before), err
}

// WarmEngine preloads the image into this host's engine, like p2pctl warm --engine. Fast start must be disabled on the
// host.
func (h *Host) WarmEngine(ctx context.Context) (err error) {
	h.engine.P2pengine, err = h.host.StartP2pengine(ctx,
		h.farm.cfg.P2pengine, "--engine-socket", h.engine.Docker.Socket(), "--storage-dir", h.host.Dir())
	if err != nil {
		return err
	}

	admin, err := h.farm.server.Admin()
	if err != nil {
		return err
	}
	q := imageapi.Request{
		Images:          []string{imageName},
		Hosts:           h.host.Name(),
		Engine:          true,
		TTLSeconds:      time.Hour.Seconds(),
		MinHostsPercent: 100,
	}
	started, err := admin.RunImageCommand(ctx, imageapi.Warm, q)
	if err != nil {
		return err
	}

	q.Images[0] = started.Images[0].Name.String()
	defer syscall.Sync() // flush pending writes so that they do not skew the measurement
	return wait(ctx, h.engine.P2pengine, func(ctx context.Context) error {
		progress, err := admin.RunImageCommand(ctx, imageapi.Progress, q)
		if err == nil && progress.Ready() == 0 {
			err = fmt.Errorf("the engine does not have the image: %+v", progress.Hosts)
		}
		return err
	})
}

// AdminSocket returns the path of the node's admin socket.
func (h *Host) AdminSocket() string { return h.host.AdminSocket() }

package doctor

import (
	"context"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/imageapi"
)

const fastStart = "fast start"

// checkFastStart checks that fast start works. If fast start is disabled, it returns a notice for each engine that
// could use it.
func checkFastStart(
	ctx context.Context, engines []engineconfig.Engine, status imageapi.EngineStatus,
) (results []Result) {
	var capable []engineconfig.FastStart
	for _, e := range engines {
		if f, ok := e.FastStart(); ok {
			capable = append(capable, f)
		}
	}

	for _, f := range capable {
		if !f.IsSetUp() {
			continue
		}
		if err := f.Check(ctx); err != nil {
			hint := "run sudo systemctl restart p2pengine; see journalctl -u p2pengine -u " + f.Engine.Name
			return []Result{{fastStart, Failed, err.Error(), hint}}
		}
		return append([]Result{checkSnapshotter(status)}, checkIDMaps("/", status)...)
	}

	if status.FastStart || status.NoSnapshotter { // the node runs in a pod, or fast start was set up manually
		return append([]Result{checkSnapshotter(status)}, checkIDMaps("/", status)...)
	}

	for _, f := range capable {
		name := f.Engine.Name
		text := "off; this kernel and " + name + " support it"
		if f.CheckSupport(ctx) != nil {
			text = "off; to see what this optional feature needs, run p2pctl setup " + name + " --fast-start --dry-run"
		}
		results = append(results, Result{fastStart, Notice, text, ""})
	}
	return results
}

// checkSnapshotter checks that p2pengine's snapshotter is in use and can mount layers.
func checkSnapshotter(status imageapi.EngineStatus) Result {
	switch {
	case status.NoSnapshotter:
		return Result{
			fastStart, Warning,
			"fast start has no effect, because the engine does not use p2pengine as its snapshotter",
			"on the host, install the Pullonce package and run p2pctl setup containerd --fast-start; " +
				"if you have already done so, start p2pengine",
		}
	case !status.FastStart:
		return Result{
			fastStart, Warning, "on, but p2pengine has not reported its status to the node",
			"see journalctl -u p2pengine",
		}
	case status.MountError != "":
		return Result{
			fastStart, Warning,
			"on, but the engine has to unpack every layer itself, " +
				"because p2pengine cannot mount layers: " + status.MountError,
			"use a kernel with CONFIG_EROFS_FS_ZIP and loop devices, then restart p2pengine",
		}
	}
	return Result{fastStart, OK, "on; p2pengine can mount unpacked layers", ""}
}

// checkIDMaps warns if the engine is containerd and the kernel lacks ID-mapped mounts. Without them, the image is
// copied for every pod that uses a user namespace. root is the host's root directory.
func checkIDMaps(root string, status imageapi.EngineStatus) []Result {
	if status.Name != "containerd" || engineconfig.CanMapIDs(root) {
		return nil
	}
	return []Result{{
		fastStart, Warning,
		"this kernel does not support ID-mapped mounts, " +
			"so the whole image is copied every time you start a pod that sets 'hostUsers: false'",
		"use Linux 5.19 or later, then run p2pctl setup containerd --fast-start again",
	}}
}

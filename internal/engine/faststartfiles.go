package engine

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/BurntSushi/toml"
)

// withStorageDriver returns the text of a daemon.json that uses the containerd image store with the snapshotter.
func withStorageDriver(text string) (string, error) {
	var config struct {
		Features map[string]bool `json:"features"`
	}
	if err := json.Unmarshal([]byte(cmp.Or(strings.TrimSpace(text), "{}")), &config); err != nil {
		return "", err
	}
	text, err := withJSONValue(text, "storage-driver", Snapshotter)
	if err != nil || config.Features["containerd-snapshotter"] {
		return text, err
	}
	features := map[string]bool{}
	maps.Copy(features, config.Features)
	features["containerd-snapshotter"] = true
	return withJSONValue(text, "features", features)
}

// withProxyPlugin returns the text of a config.toml that knows the snapshotter. The kubelet reads the free space at its root.
func withProxyPlugin(text string) (string, error) {
	return withValues(text, toml.Key{"proxy_plugins", Snapshotter}, table{
		"type": "snapshot", "address": SnapshotterSocket, "exports": table{"root": SnapshotterDir},
	})
}

// withRuntimeHandler returns the text of the config.toml in dir with the snapshotter, and with a runtime handler that uses it. The
// handler is a copy of the default one in all else.
func withRuntimeHandler(text, dir string) (string, error) {
	var c containerdConfig
	var all table
	if err := cmp.Or(toml.Unmarshal([]byte(text), &c), toml.Unmarshal([]byte(text), &all)); err != nil {
		return "", err
	}
	if c.Version < 2 {
		return "", errors.New("fast start needs version 2 or later of this file")
	}
	runtimePath := toml.Key{"plugins", c.plugin(), "containerd"}
	imagePath, imageValues := runtimePath, table{"disable_snapshot_annotations": false}
	if c.Version > 2 {
		runtimePath, imagePath = toml.Key{"plugins", "io.containerd.cri.v1.runtime", "containerd"}, toml.Key{"plugins", c.plugin()}
		imageValues["runtime_platforms"] = table{Snapshotter: table{"snapshotter": Snapshotter}}
	}
	runtime, _ := lookup(all, runtimePath...).(table)
	images, _ := lookup(all, imagePath...).(table)

	// Each snapshotter unpacks an image for itself, also the sandbox image of each pod.
	if discards, _ := images["discard_unpacked_layers"].(bool); discards {
		return "", errors.New("a second snapshotter needs the original layers: set discard_unpacked_layers = false, and pull all images again")
	}
	c.Imports = append(c.Imports, "conf.d/*.toml") // containerd 2 imports these by default
	path, err := c.importThatConfigures(dir, "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.runtime")
	if err != nil {
		return "", err
	}
	if path != "" {
		return "", fmt.Errorf("the imported file %s configures the CRI plugin: add the runtime handler by hand", path)
	}

	text, err = withProxyPlugin(text)
	if err != nil {
		return "", err
	}
	text, err = withValues(text, runtimePath, table{"runtimes": newHandlers(runtime)})
	if err != nil {
		return "", err
	}
	return withValues(text, imagePath, imageValues)
}

// newHandlers returns the runtime handlers to add to the table "containerd" of the CRI plugin.
func newHandlers(runtime table) table {
	const runc = "io.containerd.runc.v2"
	if lookup(runtime, "runtimes", Snapshotter, "snapshotter") == Snapshotter {
		return nil // the operator may have changed its options
	}
	name, _ := runtime["default_runtime_name"].(string)
	name = cmp.Or(name, "runc")
	original, isListed := lookup(runtime, "runtimes", name).(table)
	handler := table{"runtime_type": runc}
	maps.Copy(handler, original)
	handler["snapshotter"] = Snapshotter
	handlers := table{Snapshotter: handler}
	if !isListed {
		handlers[name] = table{"runtime_type": runc} // containerd 1.7 drops its built-in handler when the file lists any
	}
	return handlers
}

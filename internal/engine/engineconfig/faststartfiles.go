package engineconfig

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

const (
	runcType       = "io.containerd.runc.v2"
	annotationsKey = "disable_snapshot_annotations"
	snapshotterKey = "snapshotter"

	lazyPullFeature = "lazy-pull"
)

// fastStartFeatures are the features in daemon.json that fast start needs. Without lazy-pull, Docker 29.9 and later
// download every compressed layer before a pull finishes. Older versions ignore that feature.
var fastStartFeatures = []string{"containerd-snapshotter", lazyPullFeature}

// dockerStorage is the part of daemon.json that selects the image store.
type dockerStorage struct {
	Driver   string          `json:"storage-driver"`
	Features map[string]bool `json:"features"`
}

func parseDockerStorage(text string) (config dockerStorage, err error) {
	err = decodeDaemonJSON(text, &config)
	return config, err
}

// withStorageDriver edits daemon.json text to select the containerd image store and the p2pengine snapshotter.
func withStorageDriver(text string) (string, error) {
	config, err := parseDockerStorage(text)
	if err != nil {
		return "", err
	}

	text, err = withJSONValue(text, "storage-driver", Snapshotter)
	if err != nil {
		return "", err
	}

	features := map[string]bool{}
	maps.Copy(features, config.Features)
	for _, name := range fastStartFeatures {
		features[name] = true
	}
	return withFeatures(text, config.Features, features)
}

// withFeatures changes the features in daemon.json text, unless they already have the wanted values.
func withFeatures(text string, current, wanted map[string]bool) (string, error) {
	switch {
	case maps.Equal(current, wanted):
		return text, nil
	case len(wanted) == 0:
		return withoutJSONKey(text, "features")
	}
	return withJSONValue(text, "features", wanted)
}

// withoutStorageDriver reverts withStorageDriver. original is the content of daemon.json before setup. If the operator
// has since chosen another driver, text is returned unchanged.
func withoutStorageDriver(text, original string) (string, error) {
	now, err := parseDockerStorage(text)
	if err != nil || now.Driver != Snapshotter {
		return text, err
	}

	before, err := parseDockerStorage(original)
	if err != nil {
		return "", err
	}
	if before.Driver == "" {
		text, err = withoutJSONKey(text, "storage-driver")
	} else {
		text, err = withJSONValue(text, "storage-driver", before.Driver)
	}
	if err != nil {
		return "", err
	}

	features := maps.Clone(now.Features)
	for _, name := range fastStartFeatures {
		if !features[name] {
			continue // the operator has changed it
		}
		if wasOn, wasSet := before.Features[name]; wasSet {
			features[name] = wasOn
		} else {
			delete(features, name)
		}
	}
	return withFeatures(text, now.Features, features)
}

// withProxyPlugin registers the snapshotter as a proxy plugin in a config.toml. It sets exports.root so that the
// kubelet measures free space in SnapshotterDir.
func withProxyPlugin(text string) (string, error) {
	return withValues(text, toml.Key{"proxy_plugins", Snapshotter}, table{
		"type":    "snapshot",
		"address": SnapshotterSocket,
		"exports": table{"root": SnapshotterDir},
	})
}

// snapshotterValue matches a setting of config.toml that selects the snapshotter.
var snapshotterValue = regexp.MustCompile(`(?m)^[^#\n]*=\s*["']` + Snapshotter + `["']`)

// withoutSnapshotter removes the snapshotter's tables from a config.toml. It keeps tables that also appear in original,
// the file's content before setup.
func withoutSnapshotter(text, original string) (string, error) {
	var before table
	if _, err := toml.Decode(original, &before); err != nil {
		return "", err
	}

	text, err := withoutSections(text, func(s section) bool {
		return slices.Contains(s.header, Snapshotter) && lookup(before, s.header...) == nil
	})
	if line := snapshotterValue.FindString(text); line != "" && !snapshotterValue.MatchString(original) {
		return "", fmt.Errorf("the setting %s would break containerd after fast start is turned off: first remove "+
			"that setting or select another snapshotter, such as overlayfs", strings.TrimSpace(line))
	}
	return text, err
}

// criTables returns the keys of the CRI plugin's tables for runtime handlers and for image settings.
func (c containerdConfig) criTables() (handlers, images toml.Key) {
	if c.Version > 2 {
		handlers = toml.Key{"plugins", "io.containerd.cri.v1.runtime", "containerd", "runtimes"}
		return handlers, toml.Key{"plugins", c.plugin()}
	}
	return toml.Key{"plugins", c.plugin(), "containerd", "runtimes"}, toml.Key{"plugins", c.plugin(), "containerd"}
}

// withoutDefaultSnapshotter reverts withDefaultSnapshotter. original is the file's content before setup. If the
// operator has since chosen another snapshotter, that choice is kept.
func withoutDefaultSnapshotter(text, original string) (string, error) {
	var c containerdConfig
	var now, before table
	err := cmp.Or(toml.Unmarshal([]byte(text), &c), toml.Unmarshal([]byte(text), &now))
	if err := cmp.Or(err, toml.Unmarshal([]byte(original), &before)); err != nil {
		return "", err
	}

	handlers, images := c.criTables()
	// Remove the runc handler that setup added, unless the operator has modified the handlers.
	if reflect.DeepEqual(lookup(now, handlers...), builtinHandlers()) && lookup(before, handlers...) == nil {
		runc := slices.Concat(handlers, toml.Key{"runc"})
		if text, err = withoutSections(text, func(s section) bool { return slices.Equal(s.header, runc) }); err != nil {
			return "", err
		}
	}

	if key := slices.Concat(images, toml.Key{snapshotterKey}); lookup(now, key...) == Snapshotter {
		if text, err = withOriginalValue(text, original, key); err != nil {
			return "", err
		}
	}
	if text, err = withOriginalValue(text, original, append(images, annotationsKey)); err != nil {
		return "", err
	}

	return withoutSnapshotter(text, original)
}

// withDefaultSnapshotter edits a config.toml to make the snapshotter the default for all pods. dir is the file's
// directory. If mapsIDs is true, it also enables id-mapped mounts for pods with a user namespace.
func withDefaultSnapshotter(text, dir string, mapsIDs bool) (string, error) {
	var c containerdConfig
	var all table
	if err := cmp.Or(toml.Unmarshal([]byte(text), &c), toml.Unmarshal([]byte(text), &all)); err != nil {
		return "", err
	}
	if err := c.checkFastStart(all, dir); err != nil {
		return "", err
	}

	text, err := withProxyPlugin(text)
	if err != nil {
		return "", err
	}
	if mapsIDs {
		text, err = withValue(text, toml.Key{"proxy_plugins", Snapshotter, "capabilities"}, []any{"remap-ids"})
		if err != nil {
			return "", err
		}
	}

	handlers, images := c.criTables()
	text, err = withValues(text, images, table{snapshotterKey: Snapshotter, annotationsKey: false})
	if err != nil {
		return "", err
	}

	// If a version 2 file lists no runtime handler, add the default handler. Otherwise, containerd 2 would ignore the
	// snapshotter settings.
	if c.Version == 2 && lookup(all, handlers...) == nil {
		return withValues(text, handlers, builtinHandlers())
	}
	return text, nil
}

func builtinHandlers() table { return table{"runc": table{"runtime_type": runcType}} }

// checkFastStart returns an error if the config.toml in dir is incompatible with fast start. all holds the file's
// decoded contents.
func (c containerdConfig) checkFastStart(all table, dir string) error {
	if c.Version < 2 {
		return errors.New("fast start needs version 2 or later of the containerd configuration format")
	}

	handlersPath, imagePath := c.criTables()
	images, _ := lookup(all, imagePath...).(table)
	// The new snapshotter needs the original layers to unpack existing images, because the kubelet will not pull them
	// again.
	if discards, _ := images["discard_unpacked_layers"].(bool); discards {
		return errors.New("switching snapshotters requires the original layers: " +
			"set discard_unpacked_layers = false, restart containerd, and remove the existing images")
	}

	handlers, _ := lookup(all, handlersPath...).(table)
	platforms, _ := images["runtime_platforms"].(table)
	for _, byHandler := range []table{handlers, platforms} {
		for _, name := range slices.Sorted(maps.Keys(byHandler)) {
			own, _ := lookup(byHandler, name, snapshotterKey).(string)
			if own != "" && own != Snapshotter {
				return fmt.Errorf("the runtime handler %s uses the snapshotter %s, which needs the original image "+
					"layers, but fast start does not download them", name, own)
			}
		}
	}

	c.Imports = append(c.Imports, "conf.d/*.toml") // containerd 2 imports these by default
	path, err := c.importThatConfigures(dir, "io.containerd.grpc.v1.cri", "io.containerd.cri.v1.images")
	if path != "" {
		return fmt.Errorf("the imported file %s configures the CRI plugin: move its settings to config.toml", path)
	}
	return err
}

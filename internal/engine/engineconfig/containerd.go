package engineconfig

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

const emptyContainerdConfig = "version = 2" // equivalent to a missing config.toml

// containerdConfig holds the config.toml settings that affect registry mirrors.
type containerdConfig struct {
	Version  int
	Imports  []string
	Disabled []string `toml:"disabled_plugins"`
	Plugins  map[string]struct {
		pullSettings
		Containerd pullSettings // before version 3, some of the settings are in this table
		Path       string       `toml:"config_path"` // of the transfer service
		Registry   struct {
			Path    string `toml:"config_path"`
			Mirrors map[string]any
			Configs map[string]struct{ TLS *struct{} }
			Auths   map[string]any
		}
	}
}

// pullSettings holds the CRI settings that can make containerd 2 pull locally, instead of with its transfer service.
// See CheckLocalImagePullConfigs in containerd.
type pullSettings struct {
	Local              bool  `toml:"use_local_image_pull"`
	Discard            bool  `toml:"discard_unpacked_layers"`
	Sync               bool  `toml:"image_pull_with_sync_fs"`
	DisableAnnotations *bool `toml:"disable_snapshot_annotations"`
	MaxDownloads       *int  `toml:"max_concurrent_downloads"`
}

func (s pullSettings) forcesLocalPulls() bool {
	const defaultMaxDownloads = 3
	hasAnnotations := s.DisableAnnotations != nil && !*s.DisableAnnotations
	hasOwnLimit := s.MaxDownloads != nil && *s.MaxDownloads != defaultMaxDownloads
	return s.Local || s.Discard || s.Sync || hasAnnotations || hasOwnLimit
}

// mayUseDefaultDir reports whether pulls may use the hosts.toml files in dir, the default directory, even if the CRI
// plugin has no config_path. Local pulls in containerd 2 read that directory, but its transfer service does not.
func (c containerdConfig) mayUseDefaultDir(dir string) bool {
	isDir := func(path string) bool { return filepath.Clean(path) == dir }
	for name, p := range c.Plugins {
		hasCredentials := len(p.Registry.Configs) > 0 || len(p.Registry.Auths) > 0
		pullsLocally := isCRIPlugin(name) && (p.forcesLocalPulls() || p.Containerd.forcesLocalPulls() || hasCredentials)
		if pullsLocally || slices.ContainsFunc(strings.Split(p.Path+":"+p.Registry.Path, ":"), isDir) {
			return true
		}
	}
	return c.disablesCRI() // other clients, such as nerdctl, read the directory themselves
}

func (c containerdConfig) disablesCRI() bool { return slices.ContainsFunc(c.Disabled, isCRIPlugin) }

func isCRIPlugin(name string) bool { return strings.Contains(name, "cri") }

// plugin returns the name of the CRI plugin that pulls images. The name depends on the version of the file.
func (c containerdConfig) plugin() string {
	switch c.Version {
	case 0, 1:
		return "cri"
	case 2:
		return "io.containerd.grpc.v1.cri"
	}
	return "io.containerd.cri.v1.images"
}

// hostsDir returns config_path: one directory, a colon-separated list, or "".
func (c containerdConfig) hostsDir() string { return c.Plugins[c.plugin()].Registry.Path }

func (c containerdConfig) hostsDirKey() toml.Key {
	return toml.Key{"plugins", c.plugin(), "registry", "config_path"}
}

// importThatConfigures searches the imports of dir/config.toml for a file that configures one of the given plugins. It
// returns the file's path, or "". Such a file can override all of the plugin's settings.
func (c containerdConfig) importThatConfigures(dir string, plugins ...string) (string, error) {
	for _, pattern := range c.Imports {
		if !filepath.IsAbs(pattern) {
			pattern = filepath.Join(dir, pattern)
		}

		paths, _ := filepath.Glob(pattern)
		for _, path := range paths {
			var imported containerdConfig
			if _, err := toml.DecodeFile(path, &imported); err != nil {
				return "", err
			}

			for plugin := range imported.Plugins {
				if slices.Contains(plugins, plugin) && path != filepath.Join(dir, "config.toml") {
					return path, nil
				}
			}
		}
	}

	return "", nil
}

// planContainerd returns the changes that make m the first host in each upstream's hosts.toml. The changes also set
// config_path in config.toml if it is unset.
func planContainerd(ctx context.Context, e Engine, m Mirror) ([]Change, error) {
	c, dir, err := planConfigPath(e)
	if err != nil {
		return nil, err
	}

	if c.Before != c.After {
		if err := cmp.Or(checkRegistryTLS(ctx, c.Before.Text), checkDefaultConfigPath(ctx, e)); err != nil {
			return nil, inFile(c.Path, err)
		}
	}

	files, err := e.hostsTree(dir).plan(e, m, m.all())
	return append([]Change{c}, files...), err
}

// planConfigPath returns the change that sets config_path in config.toml if it is unset, and the resulting value.
func planConfigPath(e Engine) (c Change, dir string, err error) {
	c, err = edit(filepath.Join(e.Dir, "config.toml"), func(text string) (edited string, err error) {
		edited, dir, err = withConfigPath(cmp.Or(text, emptyContainerdConfig+"\n"), filepath.Join(e.Dir, "certs.d"))
		return edited, err
	})
	return c, dir, err
}

// conversionGuide explains how to move registry settings from config.toml to hosts.toml files.
const conversionGuide = "/usr/share/doc/pullonce/engines.md#convert-registrymirrors"

// checkRegistryTLS returns an error if the given config.toml text has per-registry TLS settings and containerd is older
// than version 2. In those versions, the CRI plugin fails to start if config_path is also set.
func checkRegistryTLS(ctx context.Context, text string) error {
	var c containerdConfig
	if _, err := toml.Decode(text, &c); err != nil {
		return err
	}

	configs := c.Plugins[c.plugin()].Registry.Configs
	for _, registry := range slices.Sorted(maps.Keys(configs)) {
		if configs[registry].TLS == nil {
			continue
		}

		version, err := output(ctx, "containerd", "--version")
		if err == nil && checkVersion("containerd", string(version), 2, 0) == nil {
			return nil
		}
		return fmt.Errorf("containerd does not allow config_path together with registry.configs.%q.tls: "+
			"move those settings to a hosts.toml file first; see %s", registry, conversionGuide)
	}

	return nil
}

// checkDefaultConfigPath returns an error if setting config_path could hide certificates from containerd. This can
// happen because containerd 2 reads Docker's certs.d directory only while config_path is unset.
func checkDefaultConfigPath(ctx context.Context, e Engine) error {
	dockerDir := filepath.Join(filepath.Dir(e.Dir), "docker", "certs.d")
	certificates, _ := filepath.Glob(filepath.Join(dockerDir, "*", "*.c*rt"))
	if certificates = slices.DeleteFunc(certificates, isCertificateCopy); len(certificates) == 0 {
		return nil
	}

	version, err := output(ctx, "containerd", "--version")
	if isOld := checkVersion("containerd", string(version), 2, 0) != nil; err != nil || isOld {
		return err
	}

	return fmt.Errorf("setting config_path would make containerd ignore %s: "+
		"copy the certificate directories that containerd needs to %s, "+
		"then manually set config_path to the destination directory", certificates[0], filepath.Join(e.Dir, "certs.d"))
}

// undoContainerd returns the changes that remove the node from the hosts.toml files that Docker does not need. If setup
// added config_path and no remaining file depends on it, the changes also remove that setting.
func undoContainerd(e Engine, r record) ([]Change, error) {
	path := filepath.Join(e.Dir, "config.toml")
	ownDir := filepath.Join(e.Dir, "certs.d")

	var c containerdConfig
	file, err := read(path)
	if err := cmp.Or(err, inFile(path, toml.Unmarshal([]byte(file.Text), &c))); err != nil {
		return nil, err
	}

	tree := hostsTree{configPath: cmp.Or(c.hostsDir(), ownDir)}
	changes, err := r.undoHosts(r.withoutDockerFiles(e, tree.files()))
	original, wasChanged := r.Originals[path]
	if err != nil || !wasChanged || c.hostsDir() != ownDir {
		return changes, err
	}

	files, _ := filepath.Glob(filepath.Join(ownDir, "*", "*"))
	for _, file := range files {
		isDeleted := slices.ContainsFunc(changes, func(c Change) bool { return c.Path == file && !c.After.Exists })
		// Keep config_path if a remaining file may depend on it. Ignore files that existed before setup, since they
		// predate the setting.
		if !isDeleted && !r.Originals[file].Exists {
			return changes, nil
		}
	}

	config, err := r.revert(func(text string) (string, error) {
		return withOriginalValue(text, original.Text, c.hostsDirKey())
	}, path)
	return append(changes, config...), err
}

// withoutDockerFiles omits the hosts.toml files that containerd shares with Docker and that Docker still needs. If
// setup has configured Docker, undoing that setup removes them. Otherwise, only Docker Hub's file is kept, as long as
// daemon.json may list the node: without it, Docker would not verify Docker Hub's certificate (see hubFile).
func (r record) withoutDockerFiles(containerd Engine, paths []string) []string {
	dockerDir := filepath.Join(filepath.Dir(containerd.Dir), "docker")
	isSetUp := filestat.Exists(filepath.Join(dockerDir, recordFile))
	changes, err := r.undoDaemonFile(dockerDir)
	mayListNode := err != nil || len(changes) > 0

	return slices.DeleteFunc(paths, func(path string) bool {
		registry := filepath.Base(filepath.Dir(path))
		own, _ := os.Stat(path)
		dockers, _ := os.Stat(filepath.Join(dockerDir, "certs.d", registry, hostsFile))
		isNeeded := isSetUp || (mayListNode && registry == oci.DockerHub)
		return isNeeded && os.SameFile(own, dockers) // false if either file is missing
	})
}

// withConfigPath sets config_path to dir in the given config.toml text, unless it is already set. It returns the new
// text and the effective config_path.
func withConfigPath(text, dir string) (edited, hostsDir string, err error) {
	var c containerdConfig
	if _, err := toml.Decode(text, &c); err != nil || c.hostsDir() != "" {
		return text, c.hostsDir(), err
	}

	if len(c.Plugins[c.plugin()].Registry.Mirrors) > 0 {
		return "", "", errors.New(
			"containerd does not allow config_path together with registry.mirrors: " +
				"move those mirrors to hosts.toml files first; see " + conversionGuide)
	}

	path, err := c.importThatConfigures(filepath.Dir(dir), c.plugin())
	if err != nil {
		return "", "", err
	}
	if path != "" {
		return "", "", fmt.Errorf(
			"the imported file %s configures the CRI plugin: set config_path manually in both that file and "+
				"config.toml, then try again", path)
	}

	edited, err = withValue(text, c.hostsDirKey(), dir)
	return edited, dir, err
}

var criConfigPath = regexp.MustCompile(`"registry":\{"configPath":"([^"]*)`)

// activeConfigPath returns the config_path of the running containerd, and whether its CRI plugin is enabled. The path
// comes from config.toml when the plugin is disabled or does not report it.
func activeConfigPath(ctx context.Context, e Engine) (path string, hasCRI bool, err error) {
	status, err := criStatus(ctx, e.Socket)
	if err != nil {
		return "", false, err
	}
	if found := criConfigPath.FindStringSubmatch(status.GetInfo()["config"]); found != nil {
		return found[1], true, nil
	}

	var c containerdConfig
	file, err := read(filepath.Join(e.Dir, "config.toml"))
	if err := cmp.Or(err, toml.Unmarshal([]byte(file.Text), &c)); err != nil {
		return "", false, err
	}

	if status == nil && !c.disablesCRI() {
		return "", false, errors.New("containerd's CRI plugin is not running: see journalctl -u containerd")
	}

	return c.hostsDir(), status != nil, nil
}

// checkContainerd verifies that containerd is running and that m is the first host in each upstream's hosts.toml.
func checkContainerd(ctx context.Context, e Engine, m Mirror) error {
	path, _, err := activeConfigPath(ctx, e)
	if err != nil {
		return err
	}
	if path == "" {
		return fmt.Errorf("%w: config_path is empty", ErrInactive)
	}
	return hostsTree{configPath: path}.check(m, m.Upstreams...)
}

func inspectContainerd(ctx context.Context, e Engine, m Mirror) (prober, error) {
	path, hasCRI, err := activeConfigPath(ctx, e)
	if err != nil {
		return prober{}, err
	}

	tree := e.hostsTree(cmp.Or(path, filepath.Join(e.Dir, "certs.d")))
	p := tree.fileProber(m)
	proxy := unitProxy(ctx, "containerd.service")
	p.settings = func(registry string) registrySettings { return tree.settings(m, registry, proxy) }
	if !hasCRI {
		return p, nil
	}

	p.probe = e.probeCRI
	p.ownNames = tree.hostedNames(m)
	p.expect = func(registry string) Route { return tree.route(Route{Registry: registry, Coverage: ThroughFarm}, m) }
	if path == "" {
		p.advice = "; config_path is empty"
	} else if strings.Contains(path, ":") {
		p.advice = "; " + severalDirsAdvice
	}

	return p, nil
}

const severalDirsAdvice = "containerd 2.1 and later may ignore a config_path that lists several directories: " +
	"specify only one directory or set use_local_image_pull = true, then restart containerd"

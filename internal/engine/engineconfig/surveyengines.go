package engineconfig

import (
	"cmp"
	"fmt"
	"io/fs"
	"net"
	"path/filepath"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// docker surveys Docker. If both the snap and another package are installed, it prefers the files that use the node.
func (v surveyor) docker(e Engine) imageapi.Coverage {
	c := v.dockerFiles(filepath.Join(e.Dir, daemonFile), dockerHostsDir(e))
	if c.UsesFarm() || v.isMissing(snapDaemonFile) {
		return c
	}
	return v.dockerFiles(snapDaemonFile, snapCertsDir)
}

func (v surveyor) dockerFiles(daemonPath, certsDir string) (c imageapi.Coverage) {
	var proxied []string
	if !v.isMissing(proxyDropInPath) && !v.isProxyOverridden() {
		list, err := v.read(proxiedListPath)
		if err != nil || !list.Exists {
			return v.unknown()
		}
		proxied = strings.Fields(list.Text)
	}

	for _, registry := range v.mirror.Upstreams {
		first, err := v.firstHost(certsDir, registry)
		// Docker Hub also needs the mirror in daemon.json, because the classic image store ignores hosts.toml.
		hasOtherHost := first != "" && !v.mirror.isInURL(first)
		if registry == oci.DockerHub && err == nil && !hasOtherHost {
			first, err = v.firstDaemonMirror(daemonPath)
		}

		usesNode := v.mirror.isInURL(first)
		hasOtherMirror := first != "" && !usesNode && !isRegistryURL(first, registry)
		switch {
		case err != nil:
			c.Unknown = append(c.Unknown, registry)
		case slices.Contains(proxied, registry) && !hasOtherMirror:
			c.All = append(c.All, registry)
		case usesNode:
			c.PublicOnly = append(c.PublicOnly, registry)
		default:
			c.None = append(c.None, registry)
		}
	}
	return c
}

func isRegistryURL(address, registry string) bool {
	target, err := parseMirror(address)
	return err == nil && oci.SameRegistry(target.Host, registry)
}

func (v surveyor) firstDaemonMirror(path string) (string, error) {
	file, readErr := v.read(path)
	mirrors, err := dockerMirrors(file.Text)
	return cmp.Or(mirrors...), cmp.Or(readErr, err)
}

func (v surveyor) isProxyOverridden() bool {
	count, _ := v.read(overridesPath)
	return count.Text != "" && count.Text[0] != '0'
}

func (v surveyor) proxyProblem() string {
	switch {
	case !v.hasAny(proxyDropInPath):
		return ""
	case v.isProxyOverridden():
		return "the proxies setting in daemon.json overrides the registry proxy, so Docker's pulls bypass the farm"
	case v.hasAny(stoppedPath):
		return "p2pd-proxy.socket is stopped, so Docker cannot reach any registry"
	}
	return ""
}

// firstHost returns the URL of the first host in a registry's hosts.toml. If there is no host, it returns the file's
// server if that is the node, and "" otherwise.
func (v surveyor) firstHost(configPath, registry string) (string, error) {
	dirs := slices.DeleteFunc(hostsTree{configPath: configPath}.dirs(registry), v.isMissing)
	if len(dirs) == 0 {
		return "", nil
	}
	if _, err := fs.Stat(v.files, fsName(dirs[0])); err != nil {
		return "", err
	}

	file, err := v.read(filepath.Join(dirs[0], hostsFile))
	if urls, _ := hosts(file.Text); err != nil || len(urls) > 0 { // engines ignore an invalid file
		return cmp.Or(urls...), err
	}

	var top struct{ Server string }
	if toml.Unmarshal([]byte(file.Text), &top) == nil && v.mirror.isInURL(top.Server) {
		return top.Server, nil
	}
	return "", nil
}

// hostsDirs surveys a containerd that reads its hosts.toml files from configPath.
func (v surveyor) hostsDirs(configPath string) (c imageapi.Coverage) {
	for _, registry := range v.mirror.Upstreams {
		switch first, err := v.firstHost(configPath, registry); {
		case err != nil:
			c.Unknown = append(c.Unknown, registry)
		case v.mirror.isInURL(first):
			c.All = append(c.All, registry)
		default:
			c.None = append(c.None, registry)
		}
	}
	return c
}

func (v surveyor) containerd(e Engine) imageapi.Coverage {
	configs, err := v.containerdConfigs(e.Dir)
	if err != nil {
		return v.unknown()
	}

	_, port, _ := net.SplitHostPort(v.mirror.Address)
	configPath := ""
	for _, config := range configs {
		if strings.Contains(fmt.Sprint(config.Plugins[config.plugin()].Registry.Mirrors), ":"+port) {
			return v.unknown()
		}

		// In containerd 1, an import replaces all of a plugin's settings. containerd 2 merges them instead.
		_, hasPlugin := config.Plugins[config.plugin()]
		mayResetPath := configs[0].Version < 3 && hasPlugin && config.hostsDir() == ""
		if mayResetPath && configPath != "" {
			return v.unknown()
		}
		configPath = cmp.Or(config.hostsDir(), configPath)
	}

	defaultDir := filepath.Join(e.Dir, "certs.d")
	c := v.hostsDirs(cmp.Or(configPath, defaultDir))
	if configPath != "" || !c.UsesFarm() {
		return c
	}

	// The files list the node, but config_path is missing. If setup has run, the key was removed afterwards.
	mayUseFiles := slices.ContainsFunc(configs, func(c containerdConfig) bool { return c.mayUseDefaultDir(defaultDir) })
	if mayUseFiles || !v.hasAny(e.recordPath()) {
		return v.unknown()
	}
	return imageapi.Coverage{None: v.mirror.Upstreams}
}

// containerdConfigs returns the config.toml in dir, followed by the files that it imports.
func (v surveyor) containerdConfigs(dir string) ([]containerdConfig, error) {
	decode := func(path string, c *containerdConfig) error {
		file, err := v.read(path)
		return cmp.Or(err, toml.Unmarshal([]byte(file.Text), c))
	}

	var root containerdConfig
	if err := decode(filepath.Join(dir, "config.toml"), &root); err != nil {
		return nil, err
	}

	configs := []containerdConfig{root}
	for _, pattern := range root.Imports {
		if !filepath.IsAbs(pattern) {
			pattern = filepath.Join(dir, pattern)
		}
		paths, err := v.glob(pattern)
		if err != nil {
			return nil, err
		}

		for _, path := range paths {
			imported := containerdConfig{Version: root.Version}
			if err := decode(path, &imported); err != nil {
				return nil, err
			}
			configs = append(configs, imported)
		}
	}
	return configs, nil
}

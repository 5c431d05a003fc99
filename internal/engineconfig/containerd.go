package engineconfig

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

const (
	hostsFile  = "hosts.toml"
	defaultDir = "_default" // holds the hostsFile for registries without a directory of their own

	emptyContainerdConfig = "version = 2" // stands for a missing config.toml
)

// containerdConfig is the part of config.toml that decides where mirrors are configured.
type containerdConfig struct {
	Version  int
	Imports  []string
	Disabled []string `toml:"disabled_plugins"`
	Plugins  map[string]struct {
		Registry struct {
			Path    string `toml:"config_path"`
			Mirrors map[string]any
		}
	}
}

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

// importThatConfigures returns a file that config.toml in dir imports, and that configures one of the plugins, or "".
// Such a file may replace all settings of the plugin.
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

// planContainerd returns the changes that make m the first host in the hosts.toml of each upstream.
// They also set config_path in config.toml if it is empty.
func planContainerd(e Engine, m Mirror) ([]Change, error) {
	var dir string
	c, err := edit(filepath.Join(e.Dir, "config.toml"), func(text string) (edited string, err error) {
		edited, dir, err = withConfigPath(cmp.Or(text, emptyContainerdConfig+"\n"), filepath.Join(e.Dir, "certs.d"))
		return edited, err
	})
	if err != nil {
		return nil, err
	}
	files, err := planHosts(dir, m.all(), m)
	return append([]Change{c}, files...), err
}

// undoContainerd returns the changes that remove the node from all hosts.toml files. They also unset the config_path
// that setup has set, unless other files need it by now.
func undoContainerd(e Engine, r record) ([]Change, error) {
	path, ownDir := filepath.Join(e.Dir, "config.toml"), filepath.Join(e.Dir, "certs.d")
	var c containerdConfig
	file, err := read(path)
	if err := cmp.Or(err, inFile(path, toml.Unmarshal([]byte(file.Text), &c))); err != nil {
		return nil, err
	}
	changes, err := undoHosts(cmp.Or(c.hostsDir(), ownDir), r)
	original, wasChanged := r.Originals[path]
	if err != nil || !wasChanged || c.hostsDir() != ownDir {
		return changes, err
	}
	files, _ := filepath.Glob(filepath.Join(ownDir, "*", "*"))
	for _, file := range files {
		isDeleted := slices.ContainsFunc(changes, func(c Change) bool { return c.Path == file && !c.After.Exists })
		// A file that is older than the setup has not needed config_path.
		if !isDeleted && !r.Originals[file].Exists {
			return changes, nil
		}
	}
	config, err := r.revert(func(text string) (string, error) {
		return withOriginalValue(text, original.Text, c.hostsDirKey())
	}, path)
	return append(changes, config...), err
}

// undoHosts returns the changes that remove the node from all hosts.toml files below configPath.
func undoHosts(configPath string, r record) ([]Change, error) {
	var paths []string
	for dir := range strings.SplitSeq(configPath, ":") {
		found, _ := filepath.Glob(filepath.Join(dir, "*", hostsFile))
		paths = append(paths, found...)
	}
	// An entry with a path is the operator's route to hosted names. A later setup would not restore it.
	isMirror := func(url string) bool {
		return r.isNode(url) && !strings.Contains(strings.TrimSuffix(url, "/"), "/v2/")
	}
	return r.removeMirrors(func(text string) (string, error) {
		text, err := withoutSections(text, func(s section) bool {
			return len(s.header) > 1 && s.header[0] == "host" && isMirror(s.header[1])
		})
		if urls, _ := hosts(text); slices.ContainsFunc(urls, isMirror) {
			return "", errByHand
		}
		return text, err
	}, paths...)
}

// planHosts returns the changes that make m the first host in the hosts.toml of each registry.
func planHosts(configPath string, registries []string, m Mirror) (changes []Change, err error) {
	for _, name := range registries {
		c, err := planHost(configPath, name, m)
		if err != nil && m.requires(name) {
			return nil, err
		}
		if err == nil && !slices.Contains(changes, c) {
			changes = append(changes, c)
		}
	}
	return changes, nil
}

// planHost returns the change that makes m the first host in one registry's hosts.toml. It fails if creating that file
// would make containerd ignore existing settings.
func planHost(configPath, registry string, m Mirror) (Change, error) {
	root, path := hostsPath(configPath, registry)
	if certificate := hiddenCertificate(path); certificate != "" {
		return Change{}, fmt.Errorf("%s: with this file, containerd would ignore %s: "+
			"create the file and name the certificate in it", path, certificate)
	}
	c, err := edit(path, func(text string) (string, error) { return withHost(text, m) })
	if err != nil {
		return Change{}, err
	}
	c.Root = root
	return c, nil
}

// hiddenCertificate returns a certificate that engines use only while there is no hosts.toml at path, or "".
func hiddenCertificate(path string) string {
	certificates, _ := filepath.Glob(filepath.Join(filepath.Dir(path), "*.c*rt"))
	if file, _ := read(path); file.Exists || len(certificates) == 0 {
		return ""
	}
	return certificates[0]
}

// checkHosts returns ErrInactive unless m is the first host in the hosts.toml of each registry.
func checkHosts(configPath string, registries []string, m Mirror) error {
	for _, name := range registries {
		_, path := hostsPath(configPath, name)
		file, err := read(path)
		if urls, _ := hosts(file.Text); !startsWith(urls, m) {
			return cmp.Or(err, fmt.Errorf("%w for %s", ErrInactive, name))
		}
	}
	return nil
}

// hostsPath returns the path of the hosts.toml for a registry, and the directory of configPath that it is below. It
// searches like containerd, also for _default, because a new directory would hide existing settings.
func hostsPath(configPath, registry string) (root, path string) {
	dirs := strings.Split(configPath, ":")
	for _, dir := range dirs {
		for _, name := range []string{registry, defaultDir} {
			if _, err := os.Stat(filepath.Join(dir, name)); err == nil {
				return dir, filepath.Join(dir, name, hostsFile)
			}
		}
	}
	return dirs[0], filepath.Join(dirs[0], registry, hostsFile)
}

var (
	tableHeader   = regexp.MustCompile(`(?m)^[ \t]*\[(host|header)\b|\z`)
	criConfigPath = regexp.MustCompile(`"registry":\{"configPath":"([^"]*)`)
)

// withConfigPath returns the text of a config.toml with an empty config_path set to dir, and the
// config_path that then applies.
func withConfigPath(text, dir string) (edited, hostsDir string, err error) {
	var c containerdConfig
	if _, err := toml.Decode(text, &c); err != nil || c.hostsDir() != "" {
		return text, c.hostsDir(), err
	}
	if len(c.Plugins[c.plugin()].Registry.Mirrors) > 0 {
		return "", "", errors.New(
			"containerd rejects config_path together with registry.mirrors: " +
				"move those mirrors to hosts.toml files first")
	}
	path, err := c.importThatConfigures(filepath.Dir(dir), c.plugin())
	if err != nil {
		return "", "", err
	}
	if path != "" {
		return "", "", fmt.Errorf(
			"the imported file %s configures the CRI plugin: set config_path there and here by hand first", path)
	}
	edited, err = withValue(text, c.hostsDirKey(), dir)
	return edited, dir, err
}

// hosts returns the URLs of a hosts.toml in the order in which containerd tries them.
func hosts(text string) (urls []string, err error) {
	meta, err := toml.Decode(text, new(map[string]any))
	for _, key := range meta.Keys() {
		if len(key) == 2 && key[0] == "host" {
			urls = append(urls, key[1])
		}
	}
	return urls, err
}

// withHost returns the text of a hosts.toml with m added as its first host. It does not reorder
// hosts: if m is a later host already, the error tells the user to do that.
func withHost(text string, m Mirror) (string, error) {
	if urls, err := hosts(text); err != nil || startsWith(urls, m) {
		return text, err
	}
	if text != "" && !strings.HasSuffix(text, "\n") {
		text += "\n"
	}
	at := tableHeader.FindStringIndex(text)[0]
	text = fmt.Sprintf("%s[host.%q]\n  capabilities = [\"pull\", \"resolve\"]\n%s", text[:at], m.url(), text[at:])
	if urls, _ := hosts(text); !startsWith(urls, m) {
		return "", fmt.Errorf("make %s the first host by hand", m.url())
	}
	return text, nil
}

// checkContainerd returns nil if containerd runs and m is the first host of each upstream in its
// config_path. The path comes from the running CRI plugin. It comes from config.toml only when the
// plugin is disabled or does not report it.
func checkContainerd(ctx context.Context, e Engine, m Mirror) error {
	status, err := criStatus(ctx, e.Socket)
	if err != nil {
		return err
	}
	var c containerdConfig
	file, err := read(filepath.Join(e.Dir, "config.toml"))
	if err := cmp.Or(err, toml.Unmarshal([]byte(file.Text), &c)); err != nil {
		return err
	}
	dir := c.hostsDir()
	if found := criConfigPath.FindSubmatch(status); found != nil {
		dir = string(found[1])
	} else if len(status) == 0 && !slices.ContainsFunc(c.Disabled, func(name string) bool {
		return strings.Contains(name, "cri")
	}) {
		return errors.New("containerd's CRI plugin is not running: see journalctl -u containerd")
	}
	if dir == "" {
		return fmt.Errorf("%w: config_path is empty", ErrInactive)
	}
	return checkHosts(dir, m.Upstreams, m)
}

// criStatus returns the encoded response to the CRI call Status, which contains the active configuration as JSON. The
// response is empty if the call is rejected. criStatus fails if nothing listens on the socket.
func criStatus(ctx context.Context, socket string) ([]byte, error) {
	return grpcCall(ctx, socket, "runtime.v1.RuntimeService/Status", "\x08\x01") // StatusRequest{verbose: true}
}

// grpcCall sends an encoded gRPC request of less than 256 bytes to a unix socket, and returns the encoded response. If
// the server rejects the call, the response is empty.
func grpcCall(ctx context.Context, socket, method, request string) ([]byte, error) {
	frame := string([]byte{0, 0, 0, 0, byte(len(request))}) + request
	transport := &http.Transport{
		Protocols: new(http.Protocols),
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", socket)
		},
	}
	transport.Protocols.SetUnencryptedHTTP2(true)
	defer transport.CloseIdleConnections()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	q, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://localhost/"+method, strings.NewReader(frame))
	if err != nil {
		return nil, err
	}
	q.Header.Set("Content-Type", "application/grpc")
	r, err := transport.RoundTrip(q)
	if err != nil {
		return nil, err
	}
	defer func() { _ = r.Body.Close() }()
	return io.ReadAll(io.LimitReader(r.Body, 1<<20))
}

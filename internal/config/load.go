package config

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/net/http/httpproxy"

	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/support/hostnet"
)

const defaultFile = "/etc/p2pd/p2pd.yaml"

// Sources holds the inputs from which Load builds a Config.
type Sources struct {
	// File is the path of the configuration file. If it is empty, Load uses P2PD_CONFIG from Environ, or else
	// /etc/p2pd/p2pd.yaml if it exists.
	File string
	// Environ is the environment in the form of os.Environ.
	Environ []string
	// Flags holds the flags that the user set, keyed by name without leading dashes.
	Flags map[string]string
	// Root reports whether the program runs as root. The default data directory depends on it.
	Root bool
	// Service reports whether the program runs as the service user, which owns /var/lib/p2pd. The default data
	// directory and socket path depend on it.
	Service bool
	// DiskBytes is the size of the data directory's disk, used to evaluate percentages. If it is 0, Load queries the
	// file system.
	DiskBytes int64
}

// FromProcess returns the Sources of this process, without flags.
func FromProcess() Sources {
	s := Sources{Environ: os.Environ(), Root: os.Geteuid() == 0}
	var dir syscall.Stat_t
	if !s.Root && syscall.Stat(rootDataDir, &dir) == nil {
		s.Service = int(dir.Uid) == os.Geteuid()
	}
	return s
}

// Load reads and validates a configuration, including the files that it refers to. It has no side effects. On failure,
// it returns an *Error that lists all problems, and the Config must not be used.
func Load(s Sources) (Config, error) {
	l := read(s)
	l.settings.values = l.values()
	l.derive(s)
	l.check()
	return l.settings.Config, l.problems.err()
}

// RegistryAddresses returns the addresses that the registry listens on. It parses the configuration without running
// Load's other checks or using the network. If parsing fails, it returns an *Error along with the addresses, using
// defaults in place of invalid values.
func RegistryAddresses(s Sources) ([]string, error) {
	l := read(s)
	registry := l.settings.Node.Registry
	addresses := hostnet.WithLocalhost(registry.Listen...)
	if port := registry.ContainerPort; port != 0 {
		addresses = append(addresses, fmt.Sprint("[::]:", port), fmt.Sprint("0.0.0.0:", port)) // the host may lack IPv6
	}
	return addresses, l.problems.err()
}

// BackupDir returns the value of backup.dir. Like RegistryAddresses, it only parses the configuration.
func BackupDir(s Sources) (string, error) {
	l := read(s)
	return l.settings.Node.BackupDir, l.problems.err()
}

// read returns a loader with the file, environment and flags applied on top of the defaults.
func read(s Sources) *loader {
	host := make(map[string]string)
	for _, v := range s.Environ {
		name, value, _ := strings.Cut(v, "=")
		host[name] = value
	}

	l := &loader{
		settings: defaults(),
		origins:  make(map[string]origin),
		invalid:  make(map[string]bool),
		proxies:  environmentProxies(host),
	}
	l.settings.Node.Mirror.HostCAFile = host["SSL_CERT_FILE"]
	l.settings.Node.EnvironmentProxy = l.proxies
	l.keys = l.settings.keys()

	environment := ownVariables(s.Environ)
	l.readFile(s.File, environment["P2PD_CONFIG"])
	l.readEnvironment(environment)
	l.readFlags(s.Flags)
	return l
}

// A loader applies the sources to the settings in order. Later sources override earlier ones.
type loader struct {
	settings *settings
	keys     []Key             // bound to the fields of settings; extended by addUpstream
	origins  map[string]origin // source of each key that was set, by path
	invalid  map[string]bool   // paths of the keys with a value that could not be parsed
	problems problems
	proxies  httpproxy.Config // from the environment
}

func (l *loader) find(match func(k Key) bool) *Key {
	if i := slices.IndexFunc(l.keys, match); i >= 0 {
		return &l.keys[i]
	}
	return nil
}

// set parses texts into k's field and records their origin. Parse errors are recorded as problems.
func (l *loader) set(at origin, k *Key, texts []string) {
	l.origins[k.Path] = at
	if err := k.field.set(texts); err != nil {
		l.report(k.Path, err.Error())
		l.invalid[k.Path] = true
	}
}

// setText sets k from an environment variable or flag. List values are separated by commas.
func (l *loader) setText(at origin, k *Key, text string) {
	if k.field.isList {
		l.set(at, k, splitList(text))
	} else {
		l.set(at, k, []string{text})
	}
}

// report records a problem with the key at path. For an environment variable or flag, the message omits the path,
// because the variable or flag name already identifies the key.
func (l *loader) report(path, text string) {
	at, ok := l.origins[path]
	if !ok {
		at.kind = fromDefault
	}
	if at.kind == fromEnvironment || at.kind == fromFlag {
		path = ""
	}
	l.problems.add(at, path, text)
}

// ownVariables returns the variables that start with P2PD_, except those that Kubernetes sets for a service named p2pd.
func ownVariables(environ []string) map[string]string {
	vars := make(map[string]string)
	for _, v := range environ {
		name, value, ok := strings.Cut(v, "=")
		fromKubernetes := name == "P2PD_PORT" ||
			strings.HasPrefix(name, "P2PD_PORT_") || strings.HasPrefix(name, "P2PD_SERVICE_")
		if ok && strings.HasPrefix(name, "P2PD_") && !fromKubernetes {
			vars[name] = value
		}
	}
	return vars
}

// environmentProxies reads HTTP_PROXY, HTTPS_PROXY and NO_PROXY, falling back to their lowercase forms.
func environmentProxies(vars map[string]string) httpproxy.Config {
	return httpproxy.Config{
		HTTPProxy:  cmp.Or(vars["HTTP_PROXY"], vars["http_proxy"]),
		HTTPSProxy: cmp.Or(vars["HTTPS_PROXY"], vars["https_proxy"]),
		NoProxy:    cmp.Or(vars["NO_PROXY"], vars["no_proxy"]),
	}
}

// readEnvironment applies the environment variables and records a problem for each unknown or invalid variable. It
// creates the upstreams that are listed in P2PD_UPSTREAMS or configured by a P2PD_UPSTREAMS_* variable.
func (l *loader) readEnvironment(vars map[string]string) {
	for _, name := range slices.Sorted(maps.Keys(vars)) {
		at := origin{kind: fromEnvironment, name: name}
		switch name {
		case "P2PD_CONFIG":
			continue
		case "P2PD_UPSTREAMS":
			for _, upstream := range splitList(vars[name]) {
				l.addUpstream(at, upstream)
			}
			continue
		}

		isNamed := func(k Key) bool { return k.Env == name }
		k := l.find(isNamed)
		if upstream := upstreamOf(name); k == nil && upstream != "" {
			if !l.addUpstream(at, upstream) {
				continue
			}
			k = l.find(isNamed)
		}

		switch {
		case k != nil:
			l.setText(at, k, vars[name])
		default:
			l.problems.add(at, "", "unknown key")
		}
	}
}

// upstreamOf extracts the upstream name from an environment variable's name, replacing underscores with dots. For
// example, P2PD_UPSTREAMS_GHCR_IO_URL yields "ghcr.io". It returns "" if the variable does not configure an upstream.
func upstreamOf(variable string) string {
	rest, ok := strings.CutPrefix(variable, "P2PD_UPSTREAMS_")
	if !ok {
		return ""
	}

	shortest := ""
	for _, k := range newUpstream("x").keys("x") {
		suffix := strings.TrimPrefix(k.Env, "P2PD_UPSTREAMS_X")
		// Prefer the longest suffix, so that NO_PROXY is not mistaken for PROXY.
		name, ok := strings.CutSuffix(rest, suffix)
		if ok && name != "" && (shortest == "" || len(name) < len(shortest)) {
			shortest = name
		}
	}

	return strings.ReplaceAll(strings.ToLower(shortest), "_", ".")
}

func (l *loader) readFlags(flags map[string]string) {
	for _, name := range slices.Sorted(maps.Keys(flags)) {
		at := origin{kind: fromFlag, name: name}
		k := l.find(func(k Key) bool { return k.Flag == name })
		if k != nil && name != "" {
			l.setText(at, k, flags[name])
		} else {
			l.problems.add(at, "", "unknown flag")
		}
	}
}

// splitList returns the values of a comma-separated list, skipping empty ones.
func splitList(text string) []string {
	var out []string
	for item := range strings.SplitSeq(text, ",") {
		if item = strings.TrimSpace(item); item != "" {
			out = append(out, item)
		}
	}
	return out
}

func newUpstream(name string) *upstreamSettings {
	return &upstreamSettings{Upstream: mirror.DefaultUpstream(name)}
}

// addUpstream adds an upstream with default settings and registers its keys. It does nothing if the upstream already
// exists. If name is invalid, it records a problem and returns false.
func (l *loader) addUpstream(at origin, name string) bool {
	if l.settings.upstreams[name] != nil {
		return true
	}
	if _, err := upstreamName(name); err != nil {
		l.problems.add(at, "upstreams", err.Error())
		return false
	}

	u := newUpstream(name)
	l.settings.upstreams[name] = u
	l.keys = append(l.keys, u.keys(name)...)
	return true
}

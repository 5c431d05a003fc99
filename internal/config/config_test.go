package config_test

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/spf13/pflag"

	"github.com/pullonce/pullonce/internal/config"
	"github.com/pullonce/pullonce/internal/farm/trust"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/golden"
)

// emptySources returns Sources that point to an empty file, so that Load does not read the configuration in /etc.
func emptySources(t *testing.T) config.Sources {
	t.Helper()
	return config.Sources{File: file(t, "")}
}

func file(t *testing.T, text string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "p2pd.yaml")
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func load(t *testing.T, s config.Sources) config.Config {
	t.Helper()
	c, err := config.Load(s)
	if err != nil {
		t.Fatalf("Load:\n%v", err)
	}
	return c
}

// Without any configuration, the node uses the default settings and mirrors the built-in upstream registries.
func TestLoadDefaults(t *testing.T) {
	got := load(t, emptySources(t))

	want := node.Default("./.p2pd")
	want.AdminSocket = ".p2pd/p2pd.sock"
	hub := want.Mirror.Upstreams["docker.io"]
	for _, name := range oci.BuiltinUpstreams() {
		u := mirror.DefaultUpstream(name)
		u.Builtin = true
		want.Mirror.Upstreams[name] = u
	}
	hub.Client.AuthRealm = "https://auth.docker.io/token"
	hub.Client.AuthService = "registry.docker.io"
	want.Mirror.Upstreams["docker.io"] = hub

	// These values depend on the host.
	want.Store = got.Node.Store
	want.DiskBytes = got.Node.DiskBytes
	if !reflect.DeepEqual(got.Node, want) ||
		got.Log != (config.Log{Level: slog.LevelInfo, Format: "auto"}) || len(got.SecretFiles) > 0 {
		t.Errorf("Load with an empty file = %+v; want Node:\n%+v", got, want)
	}

	s := emptySources(t)
	s.Root = true
	if got := load(t, s).Node.DataDir; got != "/var/lib/p2pd" {
		t.Errorf("DataDir when running as root = %q; want /var/lib/p2pd", got)
	}
}

func TestRegistryAddressesIncludeIPv6Loopback(t *testing.T) {
	got, err := config.RegistryAddresses(config.Sources{File: "testdata/farm.yaml"})
	if want := []string{"127.0.0.1:5000", "[::1]:5000"}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("RegistryAddresses(farm.yaml) = %v, %v; want %v", got, err, want)
	}
}

// The configuration uses the dotted key syntax that "p2pctl setup --containers" writes.
func TestRegistryAddressesIncludeContainerPort(t *testing.T) {
	text := "registry: {listen: '127.0.0.2:5000'}\nregistry.container_port: 5020\n"
	got, err := config.RegistryAddresses(config.Sources{File: file(t, text)})
	if want := []string{"127.0.0.2:5000", "[::]:5020", "0.0.0.0:5020"}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("RegistryAddresses(%q) = %v, %v; want %v", text, got, err, want)
	}
}

func TestLoadExampleFile(t *testing.T) {
	c := load(t, config.Sources{File: "testdata/farm.yaml"}).Node
	if c.Zone != "rack-12" || len(c.Registry.Listen) != 1 ||
		!reflect.DeepEqual(c.Trust, trust.Config{TokenFile: "/etc/p2pd/token"}) ||
		c.PeerListen != "0.0.0.0:5947" || c.PeerAdvertise != "10.0.0.5:5947" || c.Gossip.Advertise != "10.0.0.5:5946" ||
		c.AdminSocket != "/run/p2pd/p2pd.sock" || len(c.Gossip.Seeds) != 2 || c.Gossip.Seeds[1] != "10.0.0.12:5946" {
		t.Errorf("Load(farm.yaml) = %+v; want the values in the file", c)
	}

	if u := c.Mirror.Upstreams["ghcr.io"]; !reflect.DeepEqual(u, mirror.DefaultUpstream("ghcr.io")) {
		t.Errorf("Upstreams[ghcr.io] = %+v; want the default upstream settings", u)
	}

	u := c.Mirror.Upstreams["docker.io"]
	if u.Client.URL != "https://registry-1.docker.io" || u.Client.AuthRealm == "" {
		t.Errorf("Upstreams = %+v; want docker.io to have the Docker Hub URL and an auth realm", c.Mirror.Upstreams)
	}
}

func TestLoadReportsAllErrors(t *testing.T) {
	_, err := config.Load(config.Sources{
		File: "testdata/bad.yaml",
		Environ: []string{
			"HOME=/root", "P2PD_ZONES=a", "P2PD_LOG_FORMAT=all",
			"P2PD_SERVICE_HOST=10.1.1.1",
			"P2PD_PORT=tcp://10.1.1.1:5947", "P2PD_PORT_5947_TCP=tcp://10.1.1.1:5947",
			"P2PD_UPSTREAMS_QUAY_IO_RATE=fast",
			"P2PD_UPSTREAMS_QUAY_IO_COLOUR=red", "P2PD_UPSTREAMS_QUAY_IO_PROXY=user:secret@nowhere",
		},
		Flags: map[string]string{"peer-advertise": "0.0.0.0:5947", "no-such": "1", "log-level": "loud"},
	})
	cfgErr, ok := errors.AsType[*config.Error](err)
	if !ok {
		t.Fatalf("Load(bad.yaml) = %v; want an *Error", err)
	}

	got := cfgErr.Error() + "\n"
	checkGolden(t, "testdata/bad.golden", got)
	if strings.Contains(got, "secret") {
		t.Error("Load error contains the proxy password; want it omitted")
	}
}

// checkGolden compares got with the golden file at path.
func checkGolden(t *testing.T, path, got string) {
	t.Helper()
	golden.Check(t, path, got, "if the change is intended, run go test ./internal/config -run "+t.Name()+" -update")
}

// Flags override environment variables, which override the configuration file.
func TestLoadSourcePrecedence(t *testing.T) {
	s := config.Sources{
		File:    file(t, "zone: of-file\negress: no\nlog: {level: warn}\n"),
		Environ: []string{"P2PD_ZONE=of-environment", "P2PD_LOG_LEVEL=error"},
		Flags:   map[string]string{"log-level": "debug"},
	}

	c := load(t, s)
	if c.Node.Zone != "of-environment" || c.Log.Level != slog.LevelDebug || c.Node.Egress != "no" {
		t.Errorf(`Zone = %q, Log.Level = %v, Egress = %q; want "of-environment", DEBUG, "no"`,
			c.Node.Zone, c.Log.Level, c.Node.Egress)
	}
}

func TestLoadUpstreamsFromEnvironment(t *testing.T) {
	s := config.Sources{
		File: file(t, "upstreams: {my-registry.example.com: }\n"),
		Environ: []string{
			"P2PD_BUILTIN_UPSTREAMS=",
			"P2PD_UPSTREAMS=quay.io, registry.k8s.io",
			"P2PD_UPSTREAMS_DOCKER_IO_URL=http://127.0.0.1:9000/",
			"P2PD_UPSTREAMS_GHCR_IO_TAG_TTL=5m",
			"P2PD_UPSTREAMS_MY_REGISTRY_EXAMPLE_COM_NO_PROXY=a.example, 10.0.0.0/8",
		},
	}

	upstreams := load(t, s).Node.Mirror.Upstreams
	if len(upstreams) != 5 {
		t.Errorf("Upstreams = %v; want 5 entries", upstreams)
	}
	if u := upstreams["docker.io"]; u.Client.URL != "http://127.0.0.1:9000" || u.TagTTL != time.Second {
		t.Errorf("Upstreams[docker.io] = %+v; want URL http://127.0.0.1:9000 and the default TagTTL", u)
	}
	if u := upstreams["ghcr.io"]; u.TagTTL != 5*time.Minute || u.Client.URL != "" {
		t.Errorf("Upstreams[ghcr.io] = %+v; want TagTTL 5m and the default URL", u)
	}
	u := upstreams["my-registry.example.com"]
	if !reflect.DeepEqual(u.Client.NoProxy, []string{"a.example", "10.0.0.0/8"}) {
		t.Errorf("Upstreams[my-registry.example.com] = %+v; want NoProxy [a.example 10.0.0.0/8]", u)
	}
}

func TestLoadRejectsWildcardUpstreams(t *testing.T) {
	const want = "list each registry"
	for _, text := range []string{
		`upstreams: {"*": {}}`, `upstreams: {"*.example.com": {}}`, `builtin_upstreams: ["*.azurecr.io"]`,
		`default_upstream: "*.gcr.io"`,
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Load(%q) = %v; want an error containing %q", text, err, want)
		}
	}
}

func TestDocsListBuiltinUpstreams(t *testing.T) {
	guide, err := os.ReadFile("../../docs/configuration.md")
	if err != nil {
		t.Fatal(err)
	}

	_, rest, _ := strings.Cut(string(guide), "\nbuiltin_upstreams: [")
	list, _, _ := strings.Cut(rest, "]")
	got := strings.Fields(strings.ReplaceAll(list, ",", ""))
	if want := oci.BuiltinUpstreams(); !reflect.DeepEqual(got, want) {
		t.Errorf("builtin_upstreams in configuration.md = %v; want %v", got, want)
	}
}

func TestLoadExplicitUpstreamOverridesBuiltin(t *testing.T) {
	const text = `{builtin_upstreams: [ghcr.io, quay.io], upstreams: {quay.io: {}, us-docker.pkg.dev: {}}}`
	builtin := map[string]bool{}
	for name, u := range load(t, config.Sources{File: file(t, text)}).Node.Mirror.Upstreams {
		builtin[name] = u.Builtin
	}

	want := map[string]bool{"docker.io": false, "ghcr.io": true, "quay.io": false, "us-docker.pkg.dev": false}
	if !reflect.DeepEqual(builtin, want) {
		t.Errorf("Builtin flag by upstream = %v; want %v", builtin, want)
	}
}

func TestLoadReadsEveryKeyFromEnvironment(t *testing.T) {
	for _, k := range config.Keys() {
		name := strings.Replace(k.Env, "<NAME>", "DOCKER_IO", 1)
		s := emptySources(t)
		s.Environ = []string{name + "=\x00"}
		_, err := config.Load(s)
		if err == nil ||
			!strings.Contains(err.Error(), "environment "+name+": ") || strings.Contains(err.Error(), "unknown key") {
			t.Errorf("Load with a bad %s = %v; want an error about its value", name, err)
		}
	}
}

var serverToken = token.NewSecret().ServerToken().Text()

func TestLoadFlags(t *testing.T) {
	values := map[string]string{
		"data-dir":                "/srv/p2pd",
		"name":                    "n",
		"zone":                    "z",
		"registry-listen":         "127.0.0.2:5000,[::1]:5000",
		"peer-listen":             "127.0.0.2:1",
		"registry-container-port": "7",
		"peer-advertise":          "127.0.0.2:2",
		"gossip-listen":           "127.0.0.2:3",
		"gossip-advertise":        "127.0.0.2:4",
		"admin-listen":            "127.0.0.2:5",
		"metrics-listen":          "127.0.0.2:6",
		"admin-socket":            "/tmp/s",
		"join":                    "127.0.0.1,127.0.0.3:9",
		"token-file":              "/srv/token",
		"cache-max-size":          "10GiB",
		"log-level":               "warn",
	}

	flags := pflag.NewFlagSet("p2pd", pflag.ContinueOnError)
	config.AddFlags(flags)
	args := []string{"--config", file(t, "zone: of-file")}
	for _, k := range config.Keys() {
		if k.Flag == "" {
			continue
		}
		if values[k.Flag] == "" {
			t.Errorf("flag --%s has no test value; add one to the values map", k.Flag)
		}
		args = append(args, "--"+k.Flag, values[k.Flag])
	}
	if err := flags.Parse(args); err != nil {
		t.Fatal(err)
	}

	all := load(t, config.Sources{}.FromFlags(flags))
	c := all.Node
	if c.DataDir != "/srv/p2pd" || c.Zone != "z" || len(c.Registry.Listen) != 2 || c.PeerAdvertise != "127.0.0.2:2" ||
		c.Gossip.Listen != "127.0.0.2:3" || c.AdminSocket != "/tmp/s" ||
		!reflect.DeepEqual(c.Gossip.Seeds, []string{"127.0.0.1:5946", "127.0.0.3:9"}) ||
		c.Store.MaxBytes != 10<<30 || all.Log.Level != slog.LevelWarn ||
		c.Name != "n" || c.Registry.ContainerPort != 7 ||
		c.PeerListen != "127.0.0.2:1" || c.Gossip.Advertise != "127.0.0.2:4" ||
		c.AdminListen != "127.0.0.2:5" || c.MetricsListen != "127.0.0.2:6" ||
		!reflect.DeepEqual(c.Trust, trust.Config{TokenFile: "/srv/token"}) {
		t.Errorf("Load with all flags set = %+v; want the flag values", all)
	}

	if flags.Lookup("token") != nil {
		t.Error("p2pd has a --token flag; want none, because other users can see command-line arguments")
	}
}

func TestLoadRejectsInvalidOrDuplicateToken(t *testing.T) {
	for text, want := range map[string]string{
		"trust: {token: t, token_file: /nowhere}": "trust.token_file: trust.token is also set",
		"trust: {token: t}":                       "trust.token: the value is not a token",
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Load(%s) = %v; want an error containing %q", text, err, want)
		}
	}
}

// If token_file is mistakenly set to the token itself, the error message must not reveal the token.
func TestLoadErrorDoesNotLeakToken(t *testing.T) {
	_, err := config.Load(config.Sources{File: file(t, "trust: {token_file: "+serverToken+"}")})
	const want = "trust.token_file: expected a file path"
	if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), serverToken) {
		t.Errorf("Load = %v; want an error that contains %q but not the token", err, want)
	}
}

func TestLoadRejectsConflictingListeners(t *testing.T) {
	for text, want := range map[string]bool{
		"registry: {listen: '127.0.0.1:5080'}":                            true,
		"registry: {listen: '0.0.0.0:5080'}":                              true,
		"registry: {listen: '[::]:5080'}":                                 true,
		"registry: {listen: '[::1]:5080'}":                                false,
		"registry: {listen: '127.0.0.2:5080'}":                            false,
		"registry: {listen: ['127.0.0.1:1', '127.0.0.1:1']}":              true,
		"registry: {listen: '127.0.0.1:0'}\nadmin: {listen: 127.0.0.1:0}": false,
		"registry: {container_port: 5000}":                                true,
		"registry: {container_port: 5020}":                                false,
		"registry: {listen: ['0.0.0.0:5000', '[::]:5000']}":               true,
		"admin: {listen: ''}":                                             false,
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if got := err != nil && strings.Contains(err.Error(), "conflicts with"); got != want || !want && err != nil {
			t.Errorf("Load(%q) = %v; want address conflict: %v", text, err, want)
		}
	}
}

func TestLoadRejectsInvalidFiles(t *testing.T) {
	for text, want := range map[string]string{
		"zone: [":                   "p2pd.yaml:",
		"- a\n- b\n":                "expected key-value pairs",
		"just text":                 "expected key-value pairs",
		"zone: a\n---\nzone: b\n":   "multiple documents",
		"zone: &z a\nfarm: *z\n":    "p2pd.yaml:2: farm: YAML aliases are not supported",
		"? [a]\n: b\n":              "keys must be plain strings",
		"registry: 127.0.0.1:5000":  "p2pd.yaml:1: registry: expected nested keys, such as listen",
		"\n\nzone: {a: b}":          "p2pd.yaml:3: zone: expected a value",
		"zone:":                     "p2pd.yaml:1: zone: has no value",
		"zone: [a]":                 "p2pd.yaml:1: zone: expected a single value, not a list",
		"join: [[a]]":               "p2pd.yaml:1: join: expected a list of values",
		"registry: {lissten: a}":    "p2pd.yaml:1: registry.lissten: unknown key",
		"registry: {listens: a}":    "did you mean registry.listen?",
		"listen: a":                 "did you mean registry.listen?",
		"upstream: a":               "did you mean upstreams?",
		"limit: {peer_upload: 1MB}": "did you mean limits?",
		"limits: {upstreams: 1MB}":  "did you mean limits.upstream?",
		"peer: {listens: a}":        "did you mean peer.listen?",
		"registry: {listen: []}":    "p2pd.yaml:1: registry.listen: is empty",
		"default_upstream: a.test":  "p2pd.yaml:1: default_upstream: a.test is not a configured upstream",
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Load(%q) = %v; want an error containing %q", text, err, want)
		}
	}

	if _, err := config.Load(config.Sources{File: "testdata/none.yaml"}); err == nil {
		t.Error("Load of a missing file = nil; want an error")
	}

	s := config.Sources{Environ: []string{"P2PD_CONFIG=testdata/none.yaml"}}
	if _, err := config.Load(s); err == nil || !strings.HasPrefix(err.Error(), "testdata/none.yaml: cannot be read") {
		t.Errorf("Load with P2PD_CONFIG set to a missing file = %v; want an error containing the path", err)
	}
}

// Only the peer and gossip listen addresses may omit the host.
func TestLoadListenAddressWithoutHost(t *testing.T) {
	s := emptySources(t)
	s.Flags = map[string]string{"peer-listen": ":6947", "gossip-listen": ":6946"}
	if n := load(t, s).Node; n.PeerListen != "[::]:6947" || n.Gossip.Listen != "[::]:6946" {
		t.Errorf("Load(%v): PeerListen = %s, Gossip.Listen = %s; want [::]:6947, [::]:6946",
			s.Flags, n.PeerListen, n.Gossip.Listen)
	}

	for name, value := range map[string]string{
		"registry-listen": ":6000",
		"admin-listen":    ":6000",
		"metrics-listen":  ":6000",
		"peer-advertise":  ":6000",
		"peer-listen":     ":http",
		"gossip-listen":   "::1:6946",
	} {
		s.Flags = map[string]string{name: value}
		if _, err := config.Load(s); err == nil || !strings.Contains(err.Error(), `"`+value+`" is not`) {
			t.Errorf("Load(%v) = %v; want an error that quotes the value", s.Flags, err)
		}
	}
}

func TestLoadSizeUnitsAndPercentages(t *testing.T) {
	maxSize := func(text string) int64 {
		t.Helper()
		return load(t, config.Sources{File: file(t, "cache: {max_size: '"+text+"'}")}).Node.Store.MaxBytes
	}

	disk := maxSize("100%")
	for text, want := range map[string]int64{
		"25%":      disk / 4,
		"100GiB":   100 << 30,
		"100 GB":   100e9,
		"1048576B": 1 << 20,
		"50G":      50 << 30,
		"2Mi":      2 << 20,
		"1.5MiB":   3 << 19,
		"64mib":    64 << 20,
		"3kB":      3000,
	} {
		if got := maxSize(text); got != want {
			t.Errorf("cache.max_size %s: MaxBytes = %d on a %d-byte disk; want %d", text, got, disk, want)
		}
	}

	c := load(t, emptySources(t)).Node.Store
	if c.MaxBytes != disk/5 || c.MinFreeBytes != disk/5 ||
		c.Floor != 2<<30 || c.MinFreeFloor != disk/10 || c.MaxHosted != 0 || c.MinFreeHosted != disk/20 {
		t.Errorf("defaults on a %d-byte disk = %+v; want MaxBytes 20%%, MinFreeBytes 20%%, Floor 2 GiB, "+
			"MinFreeFloor 10%%, MaxHosted 0, MinFreeHosted 5%%", disk, c)
	}
}

func TestLoadRejectsSizeWithoutUnit(t *testing.T) {
	for _, text := range []string{
		"cache: {max_size: 50}", "limits: {peer_upload: 1.5}", "hosted: {max_blob_size: 1048576}",
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if err == nil || !strings.Contains(err.Error(), "with a unit") {
			t.Errorf("Load(%s) = %v; want an error about the missing unit", text, err)
		}
	}
}

func TestLoadValidatesHostedPrefixAndImageNames(t *testing.T) {
	for text, want := range map[string]string{
		"hosted: {prefix: images.corp.example}":               "",
		"warm: {keep: [nginx, 'example.com/a/b:1']}":          "",
		"warm: {keep: ['nginx:a b']}":                         "invalid image name",
		"hosted: {prefix: farm}":                              `hosted.prefix: "farm" is not a valid prefix`,
		"hosted: {prefix: Farm.internal}":                     "is not a valid prefix",
		"hosted: {prefix: farm.internal/team}":                "is not a valid prefix",
		"hosted: {prefix: 'farm.internal:5000'}":              "is not a valid prefix",
		"hosted: {prefix: ''}":                                "",
		"hosted: {prefix: 10.0.0.5}":                          "is an IP address",
		"hosted: {prefix: docker.io}":                         "hosted.prefix: docker.io belongs to Docker Hub",
		"hosted: {prefix: index.docker.io}":                   "belongs to Docker Hub",
		"hosted: {prefix: ghcr.io}\nupstreams: {ghcr.io: {}}": "hosted.prefix: ghcr.io is an upstream",
		"upstreams: {farm.internal: {}}":                      "hosted.prefix: farm.internal is an upstream",
		"upstreams: {registry.hub.docker.com: {}}":            "is an alias of docker.io",
		"upstreams: {'registry-1.docker.io:443': {}}":         "is an alias of docker.io",
		"hosted: {prefix: " + strings.Repeat("a.b", 30) + "}": "90 bytes long: the limit is 64",
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if want == "" && err != nil || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("Load(%q) = %v; want an error containing %q (or nil if that is empty)", text, err, want)
		}
	}
}

// The default for hosted.min_copies is capped at hosted.copies, and out-of-range settings are rejected.
func TestLoadHostedStorageSettings(t *testing.T) {
	for text, want := range map[string][2]int{
		"hosted: {copies: 5}":                {5, 2},
		"hosted: {copies: 1}":                {1, 1},
		"hosted: {copies: 4, min_copies: 4}": {4, 4},
	} {
		c := load(t, config.Sources{File: file(t, text)}).Node.Replicas
		if c.Copies != want[0] || c.MinCopies != want[1] {
			t.Errorf("Load(%q): Copies = %d, MinCopies = %d; want %d, %d",
				text, c.Copies, c.MinCopies, want[0], want[1])
		}
	}

	for text, want := range map[string]string{
		"hosted: {copies: 2, min_copies: 3}": "hosted.min_copies: 3 is too large: " +
			"must not exceed hosted.copies, which is 2",
		"hosted: {copies: 0}":        "expected a whole number from 1 to 16",
		"hosted: {gc_interval: 5s}":  "5s is too short: must be at least 1m0s, or 0 to disable",
		"hosted: {gc_interval: -1h}": "too short",
		"hosted: {gc_grace: 0s}":     "too short",
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Load(%q) = %v; want an error containing %q", text, err, want)
		}
	}

	c := load(t, config.Sources{File: file(t, "hosted: {gc_interval: 0, max_blob_size: 10GiB}")}).Node
	if c.Hosted.CollectInterval != 0 || c.Store.MaxBlobSize != 10<<30 {
		t.Errorf("CollectInterval = %v, MaxBlobSize = %d; want 0, 10 GiB",
			c.Hosted.CollectInterval, c.Store.MaxBlobSize)
	}
}

func FuzzLoad(f *testing.F) {
	for _, path := range []string{"testdata/farm.yaml", "testdata/bad.yaml"} {
		raw, err := os.ReadFile(path)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(string(raw), "P2PD_ZONE=a\nP2PD_UPSTREAMS_GHCR_IO_URL=https://ghcr.io")
	}
	f.Add("a: &a [*a]", "P2PD_UPSTREAMS=,,a\nP2PD_UPSTREAMS__URL=x")
	f.Add("<<: {zone: a}", "P2PD_LIMITS_BUFFER_MEMORY=999999999999999999TiB")

	dir := f.TempDir()
	f.Fuzz(func(t *testing.T, text, environ string) {
		path := filepath.Join(dir, "p2pd.yaml")
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}

		c, err := config.Load(config.Sources{File: path, Environ: strings.Split(environ, "\n")})
		if cfgErr, ok := errors.AsType[*config.Error](err); err != nil && (!ok || len(cfgErr.Problems) == 0) {
			t.Fatalf("Load = %v; want an *Error listing at least one problem", err)
		}
		if err != nil {
			return
		}

		if err := c.Node.Validate(); err != nil || c.Node.Transfer.Budget <= 0 || c.Node.Peers.Upload < 0 {
			t.Fatalf("Load(%q, %q) accepted an invalid configuration: %+v", text, environ, c)
		}
	})
}

func TestLoadProxiesFromEnvironment(t *testing.T) {
	for _, environ := range [][]string{
		{"HTTP_PROXY=http://a:1", "HTTPS_PROXY=http://b:2", "NO_PROXY=c.test"},
		{"http_proxy=http://a:1", "https_proxy=http://b:2", "no_proxy=c.test"},
	} {
		c, err := config.Load(config.Sources{Environ: environ})
		if err != nil {
			t.Fatal(err)
		}

		got := c.Node.Mirror.Upstreams["docker.io"].Client.EnvironmentProxy
		if got.HTTPProxy != "http://a:1" || got.HTTPSProxy != "http://b:2" || got.NoProxy != "c.test" {
			t.Errorf("Load(%v): EnvironmentProxy = %+v; want the values from the environment", environ, got)
		}
	}
}

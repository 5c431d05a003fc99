package config_test

import (
	"errors"
	"flag"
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
)

var update = flag.Bool("update", false, "write the golden files and docs/configuration.md anew")

// empty returns Sources with an empty file, so that no file in /etc is read.
func empty(t *testing.T) config.Sources {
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

func TestWithoutAConfigurationTheNodeMirrorsTheWellKnownRegistries(t *testing.T) {
	got := load(t, empty(t))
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
		t.Errorf("Load without sources = %+v; want node\n%+v", got, want)
	}
	s := empty(t)
	s.Root = true
	if got := load(t, s).Node.DataDir; got != "/var/lib/p2pd" {
		t.Errorf("DataDir of root = %q; want /var/lib/p2pd", got)
	}
}

func TestThePackageReservesBothAddressesOfLocalhost(t *testing.T) {
	got, err := config.RegistryAddresses(config.Sources{File: "testdata/farm.yaml"})
	if want := []string{"127.0.0.1:5000", "[::1]:5000"}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("RegistryAddresses(farm.yaml) = %v, %v; want %v", got, err, want)
	}
}

// p2pctl setup --containers adds the key in this form.
func TestThePackageReservesThePortForContainers(t *testing.T) {
	text := "registry: {listen: '127.0.0.2:5000'}\nregistry.container_port: 5020\n"
	got, err := config.RegistryAddresses(config.Sources{File: file(t, text)})
	if want := []string{"127.0.0.2:5000", "[::]:5020", "0.0.0.0:5020"}; err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("RegistryAddresses(%q) = %v, %v; want %v", text, got, err, want)
	}
}

func TestTheExampleFileIsValid(t *testing.T) {
	c := load(t, config.Sources{File: "testdata/farm.yaml"}).Node
	if c.Zone != "rack-12" || len(c.Registry.Listen) != 1 ||
		!reflect.DeepEqual(c.Trust, trust.Config{TokenFile: "/etc/p2pd/token"}) ||
		c.PeerListen != "0.0.0.0:5947" || c.PeerAdvertise != "10.0.0.5:5947" || c.Gossip.Advertise != "10.0.0.5:5946" ||
		c.AdminSocket != "/run/p2pd/p2pd.sock" || len(c.Gossip.Seeds) != 2 || c.Gossip.Seeds[1] != "10.0.0.12:5946" {
		t.Errorf("Load(farm.yaml) = %+v", c)
	}
	if u := c.Mirror.Upstreams["ghcr.io"]; !reflect.DeepEqual(u, mirror.DefaultUpstream("ghcr.io")) {
		t.Errorf("Upstreams[ghcr.io] = %+v; want the defaults of an upstream", u)
	}
	if u := c.Mirror.Upstreams["docker.io"]; u.Client.URL != "https://registry-1.docker.io" ||
		u.Client.AuthRealm == "" {
		t.Errorf("Upstreams = %+v; want docker.io with its token service, and ghcr.io", c.Mirror.Upstreams)
	}
}

func TestAllProblemsAreReportedAtOnce(t *testing.T) {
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
	bad, ok := errors.AsType[*config.Error](err)
	if !ok {
		t.Fatalf("Load(bad.yaml) = %v; want an *Error", err)
	}
	got := bad.Error() + "\n"
	compare(t, "testdata/bad.golden", got)
	if strings.Contains(got, "secret") {
		t.Error("an error shows a password")
	}
}

// compare reports a difference between got and a golden file. With -update it writes the file.
func compare(t *testing.T, path, got string) {
	t.Helper()
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s is out of date (go test ./internal/config -update writes it anew): got\n%s\nwant\n%s",
			path, got, want)
	}
}

func TestFlagsOverrideTheEnvironmentWhichOverridesTheFile(t *testing.T) {
	s := config.Sources{
		File:    file(t, "zone: of-file\negress: no\nlog: {level: warn}\n"),
		Environ: []string{"P2PD_ZONE=of-environment", "P2PD_LOG_LEVEL=error"},
		Flags:   map[string]string{"log-level": "debug"},
	}
	c := load(t, s)
	if c.Node.Zone != "of-environment" || c.Log.Level != slog.LevelDebug || c.Node.Egress != "no" {
		t.Errorf("zone %q, level %v, egress %q; want of-environment, debug, no",
			c.Node.Zone, c.Log.Level, c.Node.Egress)
	}
}

func TestTheEnvironmentCanConfigureUpstreams(t *testing.T) {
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
		t.Errorf("Upstreams = %v; want five", upstreams)
	}
	if u := upstreams["docker.io"]; u.Client.URL != "http://127.0.0.1:9000" || u.TagTTL != time.Second {
		t.Errorf("docker.io = %+v; want the URL of the environment and the default tag_ttl", u)
	}
	if u := upstreams["ghcr.io"]; u.TagTTL != 5*time.Minute || u.Client.URL != "" {
		t.Errorf("ghcr.io = %+v; want its tag_ttl and the default URL", u)
	}
	if u := upstreams["my-registry.example.com"]; !reflect.DeepEqual(u.Client.NoProxy,
		[]string{"a.example", "10.0.0.0/8"}) {
		t.Errorf("my-registry.example.com = %+v; want its no_proxy", u)
	}
}

func TestAPatternIsNoUpstreamName(t *testing.T) {
	const want = "list each registry"
	for _, text := range []string{
		`upstreams: {"*": {}}`, `upstreams: {"*.example.com": {}}`, `builtin_upstreams: ["*.azurecr.io"]`,
		`default_upstream: "*.gcr.io"`,
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Load(%q) = %v; want an error with %q", text, err, want)
		}
	}
}

func TestTheGuideListsTheBuiltinUpstreams(t *testing.T) {
	guide, err := os.ReadFile("../../docs/configuration.md")
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(guide), "\nbuiltin_upstreams: [")
	list, _, _ := strings.Cut(rest, "]")
	got := strings.Fields(strings.ReplaceAll(list, ",", ""))
	if want := oci.BuiltinUpstreams(); !reflect.DeepEqual(got, want) {
		t.Errorf("the guide lists %v; want %v", got, want)
	}
}

func TestAListReplacesTheBuiltinUpstreams(t *testing.T) {
	const text = `{builtin_upstreams: [ghcr.io, quay.io], upstreams: {quay.io: {}, us-docker.pkg.dev: {}}}`
	builtin := map[string]bool{}
	for name, u := range load(t, config.Sources{File: file(t, text)}).Node.Mirror.Upstreams {
		builtin[name] = u.Builtin
	}
	want := map[string]bool{"docker.io": false, "ghcr.io": true, "quay.io": false, "us-docker.pkg.dev": false}
	if !reflect.DeepEqual(builtin, want) {
		t.Errorf("the upstreams and whether they are built in = %v; want %v", builtin, want)
	}
}

func TestEveryKeyIsAVariableOfTheEnvironment(t *testing.T) {
	for _, k := range config.Keys() {
		name := strings.Replace(k.Env, "<NAME>", "DOCKER_IO", 1)
		s := empty(t)
		s.Environ = []string{name + "=\x00"}
		_, err := config.Load(s)
		if err == nil ||
			!strings.Contains(err.Error(), "environment "+name+": ") || strings.Contains(err.Error(), "unknown key") {
			t.Errorf("Load with a bad %s = %v; want an error about its value", name, err)
		}
	}
}

var serverToken = token.NewSecret().ServerToken().Text()

func TestEveryFlagIsRead(t *testing.T) {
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
		"token":                   serverToken,
		"cache-max-size":          "10GiB",
		"log-level":               "warn",
	}
	flags := pflag.NewFlagSet("p2pd", pflag.ContinueOnError)
	config.AddFlags(flags)
	args := []string{"--config", file(t, "zone: of-file")}
	for _, k := range config.Keys() {
		if k.Flag == "" || k.Flag == "token-file" { // which does not go together with token
			continue
		}
		if values[k.Flag] == "" {
			t.Errorf("flag --%s is not tried here", k.Flag)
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
		!reflect.DeepEqual(c.Trust, trust.Config{Token: serverToken}) {
		t.Errorf("Load of all flags = %+v", all)
	}
}

func TestTheTokenMustBeValidAndGivenOnce(t *testing.T) {
	for text, want := range map[string]string{
		"trust: {token: t, token_file: /nowhere}": "trust.token_file: trust.token is also set",
		"trust: {token: t}":                       "trust.token: the value is not a token",
	} {
		if _, err := config.Load(config.Sources{File: file(t, text)}); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("Load(%s) = %v; want an error with %q", text, err, want)
		}
	}
}

func TestATokenInPlaceOfItsFileIsNotRepeated(t *testing.T) {
	_, err := config.Load(config.Sources{File: file(t, "trust: {token_file: "+serverToken+"}")})
	if err == nil || strings.Contains(err.Error(), serverToken) {
		t.Errorf("Load = %v; want an error without the token", err)
	}
}

func TestListenersOnTheSameAddressAreReported(t *testing.T) {
	for text, clash := range map[string]bool{
		"registry: {listen: '127.0.0.1:5080'}":                            true,
		"registry: {listen: '0.0.0.0:5080'}":                              true,
		"registry: {listen: '[::]:5080'}":                                 true,
		"registry: {listen: '[::1]:5080'}":                                false,
		"registry: {listen: '127.0.0.2:5080'}":                            false,
		"registry: {listen: ['127.0.0.1:1', '127.0.0.1:1']}":              true,
		"registry: {listen: '127.0.0.1:0'}\nadmin: {listen: 127.0.0.1:0}": false,
		"registry: {container_port: 5000}":                                true,
		"registry: {container_port: 5020}":                                false,
		"admin: {listen: ''}":                                             false,
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if got := err != nil && strings.Contains(err.Error(), "conflicts with"); got != clash || !clash && err != nil {
			t.Errorf("Load(%q) = %v; want a clash: %v", text, err, clash)
		}
	}
}

func TestInvalidFilesAreReportedWithTheirLine(t *testing.T) {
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
			t.Errorf("Load(%q) = %v; want an error with %q", text, err, want)
		}
	}
	if _, err := config.Load(config.Sources{File: "testdata/none.yaml"}); err == nil {
		t.Error("Load of a file that is not there = nil; want an error")
	}
	s := config.Sources{Environ: []string{"P2PD_CONFIG=testdata/none.yaml"}}
	if _, err := config.Load(s); err == nil || !strings.HasPrefix(err.Error(), "testdata/none.yaml: cannot be read") {
		t.Errorf("Load with P2PD_CONFIG that is not there = %v; want an error that names it", err)
	}
}

func TestOnlyThePeerAndGossipPortsMayOmitTheAddress(t *testing.T) {
	s := empty(t)
	s.Flags = map[string]string{"peer-listen": ":6947", "gossip-listen": ":6946"}
	if n := load(t, s).Node; n.PeerListen != "[::]:6947" || n.Gossip.Listen != "[::]:6946" {
		t.Errorf("Load(%v) listens on %s and %s; want all addresses", s.Flags, n.PeerListen, n.Gossip.Listen)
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

func TestSizesAreBytesOrPartsOfTheDisk(t *testing.T) {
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
			t.Errorf("cache.max_size %s = %d bytes of a disk of %d; want %d", text, got, disk, want)
		}
	}
	if c := load(t, empty(t)).Node.Store; c.MaxBytes != disk/5 || c.MinFreeBytes != disk/5 ||
		c.Floor != 2<<30 || c.MinFreeFloor != disk/10 || c.MaxHosted != 0 || c.MinFreeHosted != disk/20 {
		t.Errorf("defaults on a disk of %d bytes = %+v; want 20%%, 20%%, 2 GiB with 10%%, 0 and 5%%", disk, c)
	}
}

func TestASizeNeedsAUnit(t *testing.T) {
	for _, text := range []string{
		"cache: {max_size: 50}", "limits: {peer_upload: 1.5}", "hosted: {max_blob_size: 1048576}",
	} {
		if _, err := config.Load(config.Sources{File: file(t, text)}); err == nil ||
			!strings.Contains(err.Error(), "with a unit") {
			t.Errorf("Load(%s) = %v; want an error that asks for a unit", text, err)
		}
	}
}

func TestTheHostedPrefixIsNoUpstream(t *testing.T) {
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
		"hosted: {prefix: " + strings.Repeat("a.b", 30) + "}": "90 bytes long: the limit is 64",
	} {
		_, err := config.Load(config.Sources{File: file(t, text)})
		if want == "" && err != nil || want != "" && (err == nil || !strings.Contains(err.Error(), want)) {
			t.Errorf("Load(%q) = %v; want %q", text, err, want)
		}
	}
}

func TestTheMinimumOfCopiesFollowsTheirNumber(t *testing.T) {
	for text, want := range map[string][2]int{
		"hosted: {copies: 5}":                {5, 2},
		"hosted: {copies: 1}":                {1, 1},
		"hosted: {copies: 4, min_copies: 4}": {4, 4},
	} {
		if c := load(t, config.Sources{File: file(t, text)}).Node.Replicas; c.Copies != want[0] ||
			c.MinCopies != want[1] {
			t.Errorf("Load(%q) gives %d copies, at least %d; want %d and %d",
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
		if _, err := config.Load(config.Sources{File: file(t, text)}); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("Load(%q) = %v; want %q", text, err, want)
		}
	}
	c := load(t, config.Sources{File: file(t, "hosted: {gc_interval: 0, max_blob_size: 10GiB}")}).Node
	if c.Hosted.CollectInterval != 0 || c.Store.MaxBlobSize != 10<<30 {
		t.Errorf("Load gives garbage collection every %v and uploads of %d bytes; want never and 10 GiB",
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
		if bad, ok := errors.AsType[*config.Error](err); err != nil && (!ok || len(bad.Problems) == 0) {
			t.Fatalf("Load = %v; want an *Error with problems", err)
		}
		if err != nil {
			return
		}
		if err := c.Node.Validate(); err != nil || c.Node.Transfer.Budget <= 0 || c.Node.Peers.Upload < 0 {
			t.Fatalf("Load(%q, %q) passed %+v", text, environ, c)
		}
	})
}

func TestProxiesComeFromTheEnvironment(t *testing.T) {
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
			t.Errorf("with %v the proxies are %+v", environ, got)
		}
	}
}

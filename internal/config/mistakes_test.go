package config_test

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"

	"github.com/pullonce/pullonce/internal/config"
)

func retention(rules string) string { return "hosted.retention: [" + rules + "]" }

// tagRules returns a configuration with one retention rule for each tag pattern.
func tagRules(patterns ...string) string {
	return retention(`{match: "*", tags: '` + strings.Join(patterns, `'}, {match: "*", tags: '`) + `'}`)
}

// wantRejected checks that loading each configuration fails with an error that contains the given text.
func wantRejected(t *testing.T, errorByConfig map[string]string) {
	t.Helper()
	for text, want := range errorByConfig {
		if _, err := config.Load(config.Sources{File: file(t, text)}); err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("Load(%s) = %v; want an error containing %q", text, err, want)
		}
	}
}

// A retention rule that never applies leaves the images that it should keep to a rule that deletes them.
func TestLoadRejectsRulesThatNeverApply(t *testing.T) {
	wantRejected(t, map[string]string{
		retention(`{match: farm.internal/team/*, keep_tags: 1}`): `as in "team/*"`,
		retention(`{match: farm.internal}`):                      `as in "*"`,
		retention(`{match: "farm.internal:5000/team/*"}`):        "omit the registry's address",
		retention(`{match: team/*}, {match: team/a, tags: v*}`):  "rule 2 never applies",
		retention(`{match: a}`) + "\nhosted: {retention: []}":    "is already set on line 1",

		"hosted.on_push: [{match: farm.internal/*, warm: all}]":          "matches nothing",
		"upstreams: {a.example: {shared: a.example/team/*}}":             "matches nothing",
		"upstreams: {a.io: {credentials: [{match: a.io/b, helper: c}]}}": "matches nothing",

		tagRules("v*", "v1.*"):     "rule 2 never applies",
		tagRules("v*", "v[0-9]*"):  "rule 2 never applies",
		tagRules("v?", "v?"):       "rule 2 never applies",
		tagRules("v*,release-*"):   "invalid tag pattern",
		tagRules("{v*,release-*}"): "invalid tag pattern",
		tagRules("v*|latest"):      "invalid tag pattern",
		tagRules("^v.*$"):          "invalid tag pattern",
		tagRules(`v\d*`):           "invalid tag pattern",
		tagRules(".*"):             "invalid tag pattern",
		tagRules("!pr-*"):          "invalid tag pattern",
		tagRules("[!v]*"):          "invalid tag pattern",
	})
}

func TestLoadRejectsAddressInPattern(t *testing.T) {
	const want = `as in "team/*"`
	const hosts = "registry.hosts: r.example\n"
	wantRejected(t, map[string]string{
		retention(`{match: r.example/farm.internal/team/*}`): want,
		retention(`{match: 10.0.0.5/farm.internal/team/*}`):  want,
		retention(`{match: localhost/farm.internal/team/*}`): want,
		retention(`{match: 10.0.0.5/team/*}`):                want,
		retention(`{match: localhost/team/*}`):               want,
		hosts + retention(`{match: r.example/team/*}`):       want,

		"hosted.on_push: [{match: r.example/farm.internal/team/*, warm: all}]": want,
		"upstreams: {docker.io: {shared: index.docker.io/team/*}}":             want,
		"upstreams: {'r.example:8443': {shared: r.example/team/*}}":            want,
	})
}

func TestLoadAcceptsRulesThatCanApply(t *testing.T) {
	for _, text := range []string{
		tagRules("v1.*", "nightly.*", "nightly[.]*", "*-rc.*", "v*.*.*", "v?", "v*", "[^v]*", "*"),
		tagRules("*9*", "v[0-9]", `v2\.*`, "[a-z,0-9]"),
		retention(`{match: team}, {match: team/a}, {match: team/*}, {match: docker.io/a/*}, {match: "*"}`),
		"registry.hosts: registry\n" + retention(`{match: registry/*}`),
		"upstreams: {acme: {url: 'https://r.example', shared: acme/*}}",
		"upstreams: {'acme:8443': {shared: acme/*}}",
	} {
		load(t, config.Sources{File: file(t, text)})
	}
}

func TestLoadRejectsRateInBits(t *testing.T) {
	const explanation = "12.5MB for 100 Mbit/s"
	wantRejected(t, map[string]string{
		"limits.upstream: 100Mb":      explanation,
		"limits.peer_upload: 100mb":   explanation,
		"limits.peer_download: 1Gbps": explanation,
		"hosted.repair_rate: 10Mib":   explanation,
	})

	if got := load(t, config.Sources{File: file(t, "limits.upstream: 100MB")}).Node.Mirror.UpstreamRate; got != 100e6 {
		t.Errorf("limits.upstream: 100MB = %d bytes per second; want 100000000", got)
	}
}

func TestLoadExplainsInvisibleSyntaxErrors(t *testing.T) {
	wantRejected(t, map[string]string{
		"limits:\n\tupstream: 1MB": "replace tabs and non-breaking spaces",
		"name:\u00a0a\negress: no": "replace tabs and non-breaking spaces",
	})
}

func TestLoadSplitsListsAtCommas(t *testing.T) {
	for _, value := range []string{"a,b", "a, b", `["a,b"]`, "a,b,"} {
		c := load(t, config.Sources{File: file(t, "join: "+value+"\nregistry.hosts: "+value)}).Node
		if !slices.Equal(c.Gossip.Seeds, []string{"a:5946", "b:5946"}) {
			t.Errorf("join: %s = %q; want two hosts", value, c.Gossip.Seeds)
		}
		if !slices.Equal(c.Registry.Hosts, []string{"a", "b"}) {
			t.Errorf("registry.hosts: %s = %q; want two hosts", value, c.Registry.Hosts)
		}
	}

	wantRejected(t, map[string]string{
		`join: ","`:           "not a valid node address",
		"join: a;b":           "not a valid node address",
		"registry.hosts: a;b": "not a valid host name",
	})
}

func TestLoadReadsFilesWithByteOrderMark(t *testing.T) {
	for _, e := range []encoding.Encoding{unicode.UTF8BOM, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM)} {
		dir := secretFiles(t)
		for _, name := range []string{"crt", "key", "admin"} {
			path := filepath.Join(dir, name)
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}

			text, _ = e.NewEncoder().Bytes(text)
			if err := os.WriteFile(path, text, 0o600); err != nil {
				t.Fatal(err)
			}
		}

		text := tlsAndTokenConfig + "upstreams: {a.example: {ca_file: DIR/crt, cert_file: DIR/crt, key_file: DIR/key}}"
		text, _ = e.NewEncoder().String(strings.ReplaceAll(text, "DIR", dir))
		load(t, config.Sources{File: file(t, text)})
	}
}

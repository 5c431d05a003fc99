package engineconfig

import (
	"maps"
	"os"
	"path/filepath"
	"testing"
)

func TestEnvironmentParsingFollowsSystemdRules(t *testing.T) {
	dir := t.TempDir()
	for name, text := range map[string]string{
		"default": "# HTTP_PROXY=no\nHTTPS_PROXY=\"http://u:a\\$b@file\"\n no_proxy = 'a, b'\nLONG=a,\\\nb\n",
		"own":     "HTTPS_PROXY=own\n",
	} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	env := environment{}
	env.addLines("HTTP_PROXY=$'http://u:a\\'b@manager'\nNO_PROXY=manager\n")
	err := env.addUnit(`Environment=HTTPS_PROXY=unit "NO_PROXY=*.corp, \"x\"" A=b=c
EnvironmentFiles=`+dir+`/def* (ignore_errors=no)
EnvironmentFiles=`+dir+`/missing (ignore_errors=yes)
EnvironmentFiles=`+dir+`/own (ignore_errors=no)
`, dir+"/own")
	delete(env, "# HTTP_PROXY") // a comment may leave an unused key, but must not override HTTP_PROXY

	want := environment{
		"HTTP_PROXY":  "http://u:a'b@manager",
		"HTTPS_PROXY": "http://u:a$b@file",
		"NO_PROXY":    `*.corp, "x"`,
		"no_proxy":    "a, b",
		"A":           "b=c",
		"LONG":        "a,b",
	}
	if err != nil || !maps.Equal(env, want) {
		t.Errorf("environment = %q, %v; want %q", env, err, want)
	}

	again := environment{}
	if again.addLines(want.file()); !maps.Equal(again, want) {
		t.Errorf("environment after a round trip through a file = %q; want %q", again, want)
	}
}

// Setup removes the NO_PROXY entries that would let dockerd bypass the registry proxy for a mirrored registry.
func TestNoProxyOmitsMirroredRegistries(t *testing.T) {
	env := environment{"https_proxy": "http://env", "HTTP_PROXY": "http://env", "NO_PROXY": "*"}
	settings, err := newProxySettings(env, `{"no-proxy": ".corp, logs.example,.internal,10.0.0.0/8"}`)
	if err != nil {
		t.Fatal(err)
	}

	dockerd := settings.forDockerd([]string{"harbor.corp:443", "farm.internal:443"}, "/trusted")
	if dockerd["NO_PROXY"] != " logs.example,10.0.0.0/8" || dockerd["http_proxy"] != proxyURL {
		t.Errorf("dockerd environment = %q; want the registry proxy set and no mirrored registry in NO_PROXY", dockerd)
	}

	if proxy := settings.forProxy(); proxy["NO_PROXY"] != settings.NoProxy || proxy["HTTPS_PROXY"] != "http://env" {
		t.Errorf("registry proxy environment = %q; want the original NO_PROXY and HTTPS_PROXY values", proxy)
	}
}

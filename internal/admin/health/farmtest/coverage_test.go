package farmtest

import (
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/mirror"
	"github.com/pullonce/pullonce/node"
	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

func TestStatusReportsEngineCoverage(t *testing.T) {
	text := func(s string) *fstest.MapFile { return &fstest.MapFile{Data: []byte(s)} }
	hostsFile := text(`[host."http://127.0.0.1:5000"]`)
	docker := fstest.MapFS{
		"run/docker.sock":        {},
		"etc/docker/daemon.json": text(`{"registry-mirrors": ["http://127.0.0.1:5000"]}`),

		"etc/docker/certs.d/_default/hosts.toml": text("[host.'https://127.0.0.1:0']\ncapabilities = ['resolve']"),
	}
	const hubEntry = "[[registry]]\nlocation = 'docker.io'\n"
	const hubOnly = "Docker is set up to use the farm only for public Docker Hub images."

	for name, c := range map[string]struct {
		host, hostsDir      fs.FS
		inPod               bool
		upstream, url       string // an upstream that the operator has listed
		line, kind, warning string
	}{
		"plain Docker": {host: docker, line: hubOnly},
		"alias":        {host: docker, upstream: "own.example", url: "http://10.0.0.5:5000", line: hubOnly},
		"Ollama":       {host: docker, upstream: "registry.ollama.ai", line: hubOnly},
		"listed registry": {
			host:     docker,
			upstream: "registry.example.com",
			line:     hubOnly,
			kind:     adminapi.WarnUnmirrored,
			warning:  "pulls from registry.example.com bypass the farm on ",
		},
		"overridden block": {
			host: fstest.MapFS{
				"usr/bin/podman":                 {},
				"etc/containers/registries.conf": text(hubEntry + "blocked = true"),
				"etc/containers/registries.conf.d/zz-pullonce.conf": text(
					hubEntry + "mirror = [{location = '127.0.0.1:5000'}]"),
			},
			line:    "Podman is set up",
			kind:    adminapi.WarnEngine,
			warning: "overrides a block or redirect for docker.io: run sudo p2pctl setup podman",
		},
		"unreadable in pod": {
			hostsDir: fstest.MapFS{"docker.io/hosts.toml": {Mode: fs.ModeDir}}, // even root cannot read a directory
			line:     "Pullonce cannot read the settings of containerd.",
		},
		"built-in registry in pod": {
			hostsDir: fstest.MapFS{"docker.io/hosts.toml": hostsFile},
			line:     "containerd is set up to use the farm only for Docker Hub images.",
			kind:     adminapi.WarnUnmirrored,
			warning:  "pulls from asia.gcr.io, ",
		},
		"Compose":    {line: "Pullonce cannot see a container engine."},
		"server pod": {inPod: true},
	} {
		t.Run(name, func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 1, Change: func(_ int, cfg *node.Config) {
					cfg.HostFiles = c.host
					cfg.InPod = c.inPod
					if c.hostsDir != nil {
						cfg.HostsDir = t.TempDir()
						if err := os.CopyFS(cfg.HostsDir, c.hostsDir); err != nil {
							t.Fatal(err)
						}
					}
					if c.upstream != "" {
						u := cfg.Mirror.Upstreams["docker.io"]
						u.Client.Name = c.upstream
						u.Client.URL = c.url
						cfg.Mirror.Upstreams[c.upstream] = u
						cfg.Registry.Names.Upstreams = append(cfg.Registry.Names.Upstreams, c.upstream)
					}
				}})

				s, err := f.Nodes[0].Admin().BriefStatus(t.Context(), time.Second)
				if err != nil {
					t.Fatal(err)
				}

				got := strings.Join(s.Coverage, "\n")
				if !strings.Contains(got, c.line) || (c.line == "" && got != "") {
					t.Errorf("coverage = %q; want %q", got, c.line)
				}
				var kinds strings.Builder
				for _, w := range s.Warnings {
					kinds.WriteString(w.Kind)
				}
				if kinds.String() != c.kind || !strings.Contains(fmt.Sprint(s.Warnings), c.warning) {
					t.Errorf("warnings = %v of kind %q; want %q of kind %q",
						s.Warnings, kinds.String(), c.warning, c.kind)
				}
				if want := c.kind == adminapi.WarnEngine; s.Degraded != want {
					t.Errorf("Degraded = %v; want %v", s.Degraded, want)
				}
			})
		})
	}
}

// A registry with a url may be an alias, which needs no engine settings, or may have an existing mirror. If one of its
// tags is pinned, an overwritten hosts.toml must be reported in either case.
func TestStatusReportsBypassedPinBehindURL(t *testing.T) {
	testfarm.Test(t, func(t *testing.T) {
		hostsDir := t.TempDir()
		testfarm.NoError(t, os.CopyFS(hostsDir, fstest.MapFS{
			"_default/hosts.toml":    {Data: []byte(`[host."http://127.0.0.1:5000"]`)},
			"own.example/hosts.toml": {},
		}))

		f := testfarm.New(t, hub.Config{})
		existing := f.AddUpstream("mirror.example", func(*hub.Config) {})
		testfarm.NoError(t, testfarm.RandomImage(t, 12200, "amd64").AddTo(existing.Hub, "team/app", "1"))
		f.Start(testfarm.Options{Servers: 1, Change: func(_ int, c *node.Config) {
			own := mirror.DefaultUpstream("own.example")
			own.Client.URL = "https://" + existing.Name
			own.Client.CAFile = existing.CAFile
			c.Mirror.Upstreams["own.example"] = own
			c.HostsDir = hostsDir
		}})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnEngine); strings.Contains(got, "pull through") {
			t.Errorf("warnings without a pin = %s; want none about the mirror", got)
		}

		testfarm.RunImageCommand(t, f, imageapi.SetPin, "own.example/team/app:1", imageapi.Request{})
		if got := testfarm.WarningsOf(t, f, adminapi.WarnEngine); !strings.Contains(got, "so it ignores pins") {
			t.Errorf("warnings with a pin = %s; want one about the engine without the mirror", got)
		}
	})
}

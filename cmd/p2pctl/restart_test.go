package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/engineconfig"
)

// mockDocker returns a Docker engine whose executables are shell scripts. The info argument adds JSON fields to the
// output of docker info. In the engine's directory, the file "calls" records each reload and restart, "queried" shows
// that the client ran, and "state" can override the state of docker.service.
func mockDocker(t *testing.T, version, info string) engineconfig.Engine {
	t.Helper()
	e := engineconfig.Engines()[0]
	e.Dir = t.TempDir()
	e.Socket = filepath.Join(e.Dir, "docker.sock")

	for name, script := range map[string]string{
		"docker": fmt.Sprintf(`touch queried
			echo '{%s "ServerVersion": %q, "RegistryConfig": {"Mirrors": ['$(cat active)']}}'`, info, version),
		"docker.sock": "",
		"dockerd":     "! grep unknown-key daemon.json >&2",
		"systemctl": `state=$(grep -s . state || echo active)
		case $1 in
		show) printf 'LoadState=loaded\nActiveState=%s\nResult=success\n' $state ;;
		is-active) exec test $state = active ;;
		reload | restart)
			echo $1 >>calls
			grep -q ignored daemon.json || grep -o '"http[^"]*"' daemon.json >active
		esac; true`,
	} {
		text := "#!/bin/sh\ncd \"${0%/*}\"\n" + script
		if err := os.WriteFile(filepath.Join(e.Dir, name), []byte(text), 0o755); err != nil {
			t.Fatal(err)
		}
	}

	t.Setenv("PATH", e.Dir+":"+os.Getenv("PATH"))
	return e
}

func TestSetupRestartsDockerIfReloadIsBroken(t *testing.T) {
	const (
		busy     = `"Containers": 1, "ContainersRunning": 1,`
		idle     = `"Swarm": {"LocalNodeState": "inactive"},`
		url      = `"http://127.0.0.1:5000"`
		mirrored = `{"registry-mirrors": [` + url + `]}`
	)
	for name, c := range map[string]struct {
		version, info, config, active string
		undo, yes, customReload       bool
		wantCalls, wantErr            string
	}{
		"before reload bug":  {version: "28.5.2", info: busy, wantCalls: "reload"},
		"after reload fix":   {version: "29.3.0", info: busy, wantCalls: "reload"},
		"idle daemon":        {version: "29.0.0", info: idle, wantCalls: "restart"},
		"stopped container":  {version: "29.2.1", info: `"Containers": 1,`, wantErr: "--yes"},
		"swarm member":       {info: `"Swarm": {"LocalNodeState": "locked"},`, wantErr: "--yes"},
		"busy with consent":  {info: busy, yes: true, wantCalls: "restart"},
		"custom reload":      {info: busy, customReload: true, wantCalls: "reload"},
		"up to date":         {info: busy, config: mirrored, active: url},
		"config not loaded":  {info: busy, config: mirrored, wantErr: "--yes"},
		"rollback":           {config: `{"ignored": 1}`, wantCalls: "restart restart", wantErr: "restored"},
		"invalid config":     {config: `{"unknown-key": 1}`, wantErr: "unknown-key"},
		"undo needs consent": {info: busy, config: mirrored, active: url, undo: true, wantErr: "--yes"},
		"undo with consent":  {info: busy, config: mirrored, active: url, undo: true, yes: true, wantCalls: "restart"},
		"nothing to undo":    {info: busy, undo: true},
	} {
		t.Run(name, func(t *testing.T) {
			e := mockDocker(t, cmp.Or(c.version, "29.1.3"), c.info)
			e.HasCustomReload = c.customReload
			for file, text := range map[string]string{
				"daemon.json":        c.config,
				"active":             c.active,
				"pullonce-undo.json": `{"mirrors": ["127.0.0.1:5000"]}`,
			} {
				if err := os.WriteFile(filepath.Join(e.Dir, file), []byte(text), 0o644); err != nil {
					t.Fatal(err)
				}
			}

			var out strings.Builder
			a := &app{stdout: &out, stderr: &out}
			plan, err := a.mirrorSetup(t.Context(), e, engineconfig.Mirror{Address: "127.0.0.1:5000"}, c.undo, c.yes)
			if err == nil {
				err = a.setUp(t.Context(), e.Name, plan, false)
			}

			if (err == nil) != (c.wantErr == "") || !strings.Contains(fmt.Sprint(err), c.wantErr) {
				t.Errorf("setup error = %v; want %q", err, c.wantErr)
			}

			calls, _ := os.ReadFile(filepath.Join(e.Dir, "calls"))
			if got := strings.Join(strings.Fields(string(calls)), " "); got != c.wantCalls {
				t.Errorf("systemctl calls = %q; want %q", got, c.wantCalls)
			}
			if got, _ := os.ReadFile(filepath.Join(e.Dir, "daemon.json")); err != nil && string(got) != c.config {
				t.Errorf("daemon.json after a failure = %q; want %q", got, c.config)
			}
			if strings.Contains(out.String(), "systemctl reload") {
				t.Errorf("setup output = %s; want no advice to run systemctl reload", &out)
			}
		})
	}
}

// Undo must clear the mirror of a running Docker before it removes hosts.toml, and must not start a stopped Docker.
func TestSetupUndoFollowsDockerState(t *testing.T) {
	const (
		url      = `"http://127.0.0.1:5000"`
		mirrored = `{"registry-mirrors": [` + url + `]}`
		hubFile  = "certs.d/docker.io/hosts.toml"
	)
	for name, c := range map[string]struct {
		version, state, config, active, pid string
		wantCalls, wantErr                  string
		wantNoQuery                         bool
	}{
		"inactive":          {state: "inactive", config: mirrored, wantNoQuery: true},
		"failed":            {state: "failed", config: mirrored, wantNoQuery: true},
		"inactive, deleted": {state: "inactive", config: "{}", wantNoQuery: true},
		"starting":          {state: "activating", config: mirrored, active: url, wantCalls: "reload"},
		"starting with bug": {version: "29.1.3", state: "activating", config: mirrored, wantCalls: "restart"},
		"started manually": {
			state: "inactive", config: mirrored, active: url, pid: fmt.Sprint(os.Getpid()), wantCalls: "reload",
		},
		"deleted":            {config: "{}", active: url, wantCalls: "reload"},
		"deleted with bug":   {version: "29.1.3", config: "{}", active: url, wantCalls: "restart"},
		"deleted and loaded": {config: "{}"},
		"deleted, starting":  {state: "activating", config: "{}", active: url, wantCalls: "reload"},
		"deleted, reload fails": {
			config: `{"ignored": 1}`, active: url, wantCalls: "reload", wantErr: "the mirror was not removed",
		},
	} {
		t.Run(name, func(t *testing.T) {
			e := mockDocker(t, cmp.Or(c.version, "28.5.2"), "")
			for file, text := range map[string]string{
				"daemon.json":        c.config,
				"active":             c.active,
				"state":              c.state,
				"docker.pid":         c.pid,
				"pullonce-undo.json": `{"mirrors": ["127.0.0.1:5000"]}`,
				hubFile:              "[host." + url + "]\n",
			} {
				path := filepath.Join(e.Dir, file)
				err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(text), 0o644))
				if err != nil {
					t.Fatal(err)
				}
			}
			content := func(file string) string {
				text, _ := os.ReadFile(filepath.Join(e.Dir, file))
				return strings.TrimSpace(string(text))
			}

			a := &app{stdout: t.Output(), stderr: t.Output()}
			plan, err := a.mirrorSetup(t.Context(), e, engineconfig.Mirror{}, true, false)
			if err == nil {
				err = a.setUp(t.Context(), e.Name, plan, false)
			}

			if (err == nil) != (c.wantErr == "") || !strings.Contains(fmt.Sprint(err), c.wantErr) {
				t.Errorf("undo error = %v; want %q", err, c.wantErr)
			}
			if got := content("calls"); got != c.wantCalls {
				t.Errorf("systemctl calls = %q; want %q", got, c.wantCalls)
			}
			if _, err := os.Stat(filepath.Join(e.Dir, "queried")); err == nil && c.wantNoQuery {
				t.Error("undo queried a stopped Docker; want no query")
			}
			if active, hosts := content("active"), content(hubFile); (active == "") != (hosts == "") {
				t.Errorf("active mirrors = %q, hosts.toml = %q; want the node in both or neither", active, hosts)
			}
			if got := content("daemon.json"); c.config != mirrored && got != c.config {
				t.Errorf("daemon.json = %q; want it unchanged: %q", got, c.config)
			}
		})
	}
}

// A query would start a stopped Docker through its socket, along with any containers that have a restart policy.
func TestProxyUndoDoesNotQueryStoppedDocker(t *testing.T) {
	e := mockDocker(t, "28.5.2", "")
	if err := os.WriteFile(filepath.Join(e.Dir, "state"), []byte("inactive"), 0o644); err != nil {
		t.Fatal(err)
	}

	if _, err := e.PlanProxyUndo(t.Context()); err != nil {
		t.Fatal(err)
	}

	if _, err := os.Stat(filepath.Join(e.Dir, "queried")); err == nil {
		t.Error("PlanProxyUndo queried a stopped Docker; want no query")
	}
}

// When deciding whether Docker can be restarted safely, setup must ignore DOCKER_CONTEXT and DOCKER_HOST. They may
// point to an idle daemon while the local daemon is running containers.
func TestSetupRestartIgnoresDockerContext(t *testing.T) {
	const containers = `"Containers": '$(test "$DOCKER_CONTEXT$DOCKER_HOST" = "unix://$PWD/docker.sock" && ` +
		`echo 1 || echo 0)',`

	for _, hasSocket := range []bool{true, false} {
		e := mockDocker(t, "29.1.3", containers)
		t.Setenv("DOCKER_HOST", "unix:///other.sock")
		t.Setenv("DOCKER_CONTEXT", "other")
		if !hasSocket {
			e.Socket += ".missing"
		}

		_, restart, err := e.PlanRestart(t.Context(), engineconfig.Mirror{Address: "127.0.0.1:5000"}, nil)
		if err != nil || !restart.NeedsConsent {
			t.Errorf("PlanRestart() with socket %s = %+v, %v; want a restart that needs the user's consent",
				e.Socket, restart, err)
		}

		_, restart, err = e.PlanUndoRestart(t.Context(), []engineconfig.Change{{Path: "daemon.json"}})
		if err != nil || !restart.NeedsConsent {
			t.Errorf("PlanUndoRestart() with socket %s = %+v, %v; want a restart that needs the user's consent",
				e.Socket, restart, err)
		}
	}
}

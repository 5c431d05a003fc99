package engineconfig

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// serveStatus returns the URL of a server that gives the same response to every request.
func serveStatus(t *testing.T, status int, body string) string {
	t.Helper()
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		_, _ = io.WriteString(w, body)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

// An existing mirror blocks setup only if the mirror works and the engine does not use the node yet.
func TestExistingMirrorBlocksSetup(t *testing.T) {
	working, forbidden := serveStatus(t, 404, "{}"), serveStatus(t, 403, "<html>")
	for name, c := range map[string]struct {
		hosts      []string
		m          Mirror
		wantURL    string
		wantBlocks bool
	}{
		"first setup":        {[]string{forbidden, working}, Mirror{}, working, true},
		"credentials in URL": {[]string{strings.Replace(working, "//", "//a:secret@", 1)}, Mirror{}, working, true},
		"already set up":     {[]string{mirror.url(), working}, Mirror{}, working, false},
		"node needs peers":   {[]string{working}, Mirror{NeedsPeers: true}, working, true},
		"node not running":   {[]string{working}, Mirror{NotRunning: true}, working, true},
		"restart of a pod":   {[]string{mirror.url(), working}, Mirror{NotRunning: true}, working, false},
		"forbidden":          {[]string{forbidden}, Mirror{}, forbidden, false},
		"explicit URL":       {[]string{working}, Mirror{ExplicitURL: []string{"docker.io"}}, "", false},
		"web page":           {[]string{serveStatus(t, 200, "<html>")}, Mirror{}, "", false},
		"server error":       {[]string{serveStatus(t, 502, "")}, Mirror{}, "", false},
		"same as upstream":   {[]string{working}, Mirror{Upstreams: []string{working[len("http://"):]}}, "", false},
	} {
		c.m.Address = mirror.Address
		if c.m.Upstreams == nil {
			c.m.Upstreams = []string{"docker.io"}
		}

		e := HostsDir(t.TempDir(), "")
		editFile(t, filepath.Join(e.Dir, c.m.Upstreams[0], hostsFile), "",
			"[host.'"+strings.Join(c.hosts, "']\n[host.'")+"']\n")

		var got ExistingMirror
		if found := e.ExistingMirrors(t.Context(), c.m, nil, false); len(found) > 0 {
			got = found[0]
		}
		if got.URL != c.wantURL || got.BlocksSetup != c.wantBlocks {
			t.Errorf("%s: ExistingMirrors = %+v; want URL %q and BlocksSetup %v", name, got, c.wantURL, c.wantBlocks)
		}
	}
}

// A script may start hosts in any order, so setup on a host cannot wait for the operator's choice.
func TestExistingMirrorAllowsUnattendedHost(t *testing.T) {
	s := registrySettings{mirrors: []string{serveStatus(t, 404, "{}")}, caFile: func(string) string { return "" }}
	for _, m := range []Mirror{{NeedsPeers: true}, {NotRunning: true}} {
		if got := (Engine{}).existingMirror(t.Context(), m, "docker.io", s, nil); got.URL == "" || got.BlocksSetup {
			t.Errorf("existingMirror with %+v = %+v; want only a warning", m, got)
		}
	}
}

// startPod runs the steps of the Helm chart's setup container, and reports whether docker.io then uses the node. Test
// pulls fail, because the node starts only afterwards.
func startPod(t *testing.T, dir string) bool {
	t.Helper()
	e := HostsDir(dir, "")
	inspect := e.inspect
	e.inspect = func(ctx context.Context, e Engine, m Mirror) (prober, error) {
		p, err := inspect(ctx, e, m)
		p.probe = func(context.Context, Mirror, string) error { return ErrInactive }
		return p, err
	}

	all := Mirror{Address: mirror.Address, Upstreams: []string{"docker.io"}, NotRunning: true}
	m := all
	for _, x := range e.ExistingMirrors(t.Context(), m, nil, false) {
		if x.BlocksSetup {
			m = m.Keeping(x)
		}
	}
	apply(t, e, m)
	return e.Check(t.Context(), all) == nil
}

func TestPodKeepsMirrorThatIsDownAtRestart(t *testing.T) {
	server := httptest.NewServer(http.NotFoundHandler())
	dir := t.TempDir()
	editFile(t, filepath.Join(dir, "docker.io", hostsFile), "", "[host.'"+server.URL+"']\n")

	first := startPod(t, dir)
	server.Close()
	if second := startPod(t, dir); first || second {
		t.Errorf("node is first after the first and second start = %t, %t; want false both times", first, second)
	}
}

func TestPodFollowsLaterDefaultMirror(t *testing.T) {
	dir := t.TempDir()
	for i := range 2 {
		if !startPod(t, dir) {
			t.Fatalf("node is not the first host after start %d without another mirror", i+1)
		}
	}

	editFile(t, filepath.Join(dir, defaultDir, hostsFile), "", "[host.'"+serveStatus(t, 404, "{}")+"']\n")
	if startPod(t, dir) {
		t.Error("node is still the first host after a mirror was added to _default; want that mirror")
	}
}

func TestAdviceOmitsMirrorThatIsNotRegistry(t *testing.T) {
	s := registrySettings{mirrors: []string{serveStatus(t, 200, "<html>")}, caFile: func(string) string { return "" }}
	if fix := s.fix(t.Context(), "127.0.0.1:1"); fix != "" {
		t.Errorf("advice for a mirror that serves HTML = %q; want none", fix)
	}
}

func TestDaemonJSONWithByteOrderMark(t *testing.T) {
	const original = "\ufeff" + `{"insecure-registries": ["ghcr.io"]}`
	e, path := engineWith(t, "docker", daemonFile, original)

	apply(t, e, mirror)
	if got := mirroredRegistries(e); got != "docker.io registry-1.docker.io" {
		t.Errorf("setup wrote hosts.toml for %q; want only Docker Hub, because ghcr.io is insecure", got)
	}

	undo(t, e)
	checkFile(t, path, original)

	for _, text := range []string{original, "\ufeff"} {
		if _, err := withStorageDriver(text); err != nil {
			t.Errorf("setting the storage driver in daemon.json %q failed: %v", text, err)
		}
	}
}

// containerd 1.7 does not allow registry TLS settings in config.toml together with config_path.
func TestPlanRejectsConflictingTLSSettings(t *testing.T) {
	for _, c := range []struct {
		version, table string
		wantError      bool
	}{{"v1.7.24", "tls", true}, {"v1.7.24", "auth", false}, {"v2.4.2", "tls", false}} {
		e, program := engineWith(t, "containerd", "containerd", "#!/bin/sh\necho containerd "+c.version)
		must(t, os.Chmod(program, 0o755))
		t.Setenv("PATH", e.Dir)
		editFile(t, filepath.Join(e.Dir, "config.toml"), "",
			"version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry.configs.'own.example'."+c.table+"]\n")

		_, err := e.Plan(t.Context(), mirror)
		if (err != nil) != c.wantError || err != nil && !strings.Contains(err.Error(), `"own.example".tls`) {
			t.Errorf("Plan for containerd %s with %s = %v; want an error: %v", c.version, c.table, err, c.wantError)
		}
		if link := "engines.md#convert-registrymirrors"; err != nil && !strings.HasSuffix(err.Error(), link) {
			t.Errorf("Plan = %v; want an error that links to %s", err, link)
		}
	}
}

func TestExistingMirrorIsProbedWithDockerUserAgent(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.Contains(r.UserAgent(), "docker") {
			http.NotFound(w, r)
			return
		}
		_, _ = io.WriteString(w, "<html>")
	}))
	defer server.Close()
	s := registrySettings{mirrors: []string{server.URL}, caFile: func(string) string { return "" }}

	if got := (Engine{}).existingMirror(t.Context(), mirror, "docker.io", s, nil); !got.BlocksSetup {
		t.Errorf("existing mirror %+v was reported as not working; want %s reported as working", got, server.URL)
	}
}

func TestAdviceSuggestsCAFileForSelfSignedMirror(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	s := registrySettings{mirrors: []string{server.URL}, caFile: func(string) string { return "" }}

	if got := s.fix(t.Context(), "docker.io"); !strings.Contains(got, "ca_file") {
		t.Errorf("advice for a mirror with a self-signed certificate = %q; want it to mention ca_file", got)
	}
}

// The node does not run as root, and does not start if it cannot read its ca_file.
func TestAdviceCopiesCAThatOnlyRootCanRead(t *testing.T) {
	server := httptest.NewTLSServer(http.NotFoundHandler())
	defer server.Close()
	ca := filepath.Join(t.TempDir(), "ca.crt")
	must(t, os.WriteFile(ca, nil, 0o644))
	s := registrySettings{mirrors: []string{server.URL}, caFile: func(string) string { return ca }}

	for _, modes := range [][2]os.FileMode{{0o755, 0o644}, {0o755, 0o600}, {0o700, 0o644}} {
		must(t, errors.Join(os.Chmod(filepath.Dir(ca), modes[0]), os.Chmod(ca, modes[1])))
		want := "install -m 644 " + ca
		if modes == [2]os.FileMode{0o755, 0o644} {
			want = "ca_file: " + ca
		}

		if got := s.fix(t.Context(), "docker.io"); !strings.Contains(got, want) {
			t.Errorf("advice with directory and file modes %o = %q; want it to contain %q", modes, got, want)
		}
	}
}

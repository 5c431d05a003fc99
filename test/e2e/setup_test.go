//go:build system

package e2e

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

// A shell runs an operator's commands on a host. It replaces the engine's directory in /etc with a test directory and
// systemctl with a script, so that commands cannot affect the real machine's files or daemons.
type shell struct {
	t     *testing.T
	w     *world
	h     *netfarm.Host
	binds map[string]string
}

// newShell returns a shell in which /etc/<engine> is bind-mounted from the host's test directory. Its PATH contains
// only basic utilities and the programs that the test defines.
func newShell(t *testing.T, w *world, h *netfarm.Host, engine string) *shell {
	t.Helper()
	s := &shell{t, w, h, nil}
	s.run("PATH=/usr/bin:/bin; mkdir -p bin " +
		engine + "; for p in sh cat cp cmp chmod chown stat mkfifo; do ln -s $(command -v $p) bin; done")
	s.binds = map[string]string{"/etc/" + engine: filepath.Join(h.Dir(), engine)}
	if _, err := os.Stat("/etc/p2pd"); err == nil { // setup would replace the certificate of an installed node
		s.binds["/etc/p2pd"] = t.TempDir()
	}

	// The timeout gives a busy node longer to report its status. It also limits the whole command, so it must exceed
	// the --reload-timeout values that tests use.
	s.program("p2pctl", `exec `+w.programs.p2pctl+` --socket `+h.AdminSocket()+` --timeout 5m "$@"`)
	s.program("sudo", `exec "$@"`)
	return s
}

// program adds a script to the shell's PATH.
func (s *shell) program(name, script string) {
	s.t.Helper()
	s.run(fmt.Sprintf("cat >bin/%s <<'END'\n#!/bin/sh\n%s\nEND\nchmod +x bin/%[1]s", name, script))
}

// try runs a script. It returns an error if a command fails or the output does not match all patterns.
func (s *shell) try(ctx context.Context, script string, patterns ...string) error {
	out, err := s.h.Run(ctx, netfarm.Spec{
		Binds: s.binds,
		Args:  []string{"sh", "-ec", "export REAL=$PATH PATH=$HOME/bin; exec 2>&1\n" + script},
	})

	for _, pattern := range patterns {
		if err == nil && !regexp.MustCompile("(?m)"+pattern).MatchString(out) {
			err = fmt.Errorf("output of %s does not match %q", script, pattern)
		}
	}
	if err != nil {
		return fmt.Errorf("%w\n%s", err, out)
	}
	return nil
}

// run is like try, but stops the test on failure.
func (s *shell) run(script string, patterns ...string) {
	s.t.Helper()
	if err := s.try(s.w.ctx, script, patterns...); err != nil {
		s.t.Fatal(err)
	}
}

// until reruns a script until it succeeds and its output matches all patterns.
func (s *shell) until(script string, patterns ...string) {
	s.t.Helper()
	err := process.Poll(s.w.ctx, func(ctx context.Context) error { return s.try(ctx, script, patterns...) })
	if err != nil {
		s.t.Fatal(err)
	}
}

// docLines returns the lines in a documentation file that start with a match for pattern.
func docLines(t *testing.T, file, pattern string) string {
	t.Helper()
	text, err := os.ReadFile("../../docs/" + file)
	lines := regexp.MustCompile("(?m)^"+pattern+".*").FindAllString(string(text), -1)
	if len(lines) == 0 {
		t.Fatalf("docs/%s has no line matching %q (read error: %v)", file, pattern, err)
	}
	return strings.Join(lines, "\n")
}

// newSetupShell returns a shell on a host that runs a node. The mock Docker Hub has a pull quota and serves alpine:3
// and hello-world.
func newSetupShell(t *testing.T, engine string, needs ...string) *shell {
	t.Helper()
	w := newWorld(t, needs...)
	w.hub = w.upstream(t, "quota", hub.Config{PullLimit: 1000}, netfarm.DockerHub())
	w.image(t, w.hub, "library/alpine", "3", images.Spec{
		Compression: images.Gzip,
		Layers:      images.RandomLayers(1, 4096),
	})
	w.image(t, w.hub, "library/hello-world", "latest",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(2, 4096)})

	hosts := w.hosts(t, "h", 1)
	w.nodes(t, hosts, "")
	return newShell(t, w, hosts[0], engine)
}

// awaitServed waits until the node reports that it has served blob data.
func (s *shell) awaitServed() {
	s.t.Helper()
	admin, err := s.h.Admin()
	if err == nil {
		err = process.Poll(s.w.ctx, func(ctx context.Context) error {
			n, err := admin.Node(ctx, 0)
			if err == nil && n.Served.Bytes() == 0 {
				err = errors.New("node has served 0 bytes; want more than 0")
			}
			return err
		})
	}
	if err != nil {
		s.t.Fatal(err)
	}
}

func TestSetupConfiguresAndRestoresDocker(t *testing.T) {
	t.Parallel()
	s := newSetupShell(t, "docker", "dockerd", "docker")
	s.startDockerd(map[string]any{"max-concurrent-downloads": 4})
	const file = " /etc/docker/daemon.json"
	s.run("chmod 640" + file + "; chown 12:34" + file + "; cp" + file + " original")

	s.run(`p2pctl doctor --image "" || echo exit $?`, `^× docker .*\n +→ run sudo p2pctl setup docker$`, "^exit 1$")
	s.run("p2pctl setup docker --dry-run; cmp original"+file, `^\+.*"registry-mirrors"`)

	s.run(docLines(t, "docker.md", "sudo (p2pctl setup docker$|docker pull alpine)"),
		"^docker.io +only public images use the farm: .*--proxy$",
		`^ghcr.io, quay.io and 10 more +all pulls bypass the farm: .*only for docker.io.*--proxy$`, "^5 files changed")
	s.awaitServed()

	s.run("p2pctl setup docker --reload false; stat -c '%a %u %g'"+file, "^0 files changed", "^640 12 34$")
	s.until(docLines(t, "commands.md", "p2pctl doctor"), "^√ docker ", "^√ test pull",
		`^√ docker.io .* of 1000 pulls`, `"level": "ok"`)
	s.run("p2pctl doctor --image missing || echo exit $?", "^× test pull", "^exit 1$")

	s.run(docLines(t, "commands.md", "p2pctl setup")+
		"\ncmp original"+file+"; docker info -f '{{.RegistryConfig.Mirrors}}'", `^\[\]$`)

	// Setup must restore daemon.json if dockerd ignores it on reload, which happens if it contains an unknown key.
	s.run(`echo '{"colour": "red"}' >` + file + "; cp" + file + " original")
	s.run("p2pctl setup docker --reload-timeout 1ms || echo exit $?; cmp original"+file,
		"not in the engine's active configuration.*the original files were restored", "^exit 1$")
}

// newPodmanShell returns a shell with podman in its PATH.
func newPodmanShell(t *testing.T) *shell {
	t.Helper()
	s := newSetupShell(t, "containers", "podman")
	s.program("podman",
		`PATH=$REAL exec podman --root $HOME/root --runroot $HOME/run --tmpdir $HOME/tmp `+
			`--network-config-dir $HOME/net `+
			`--storage-driver overlay --cgroup-manager cgroupfs --events-backend none "$@"`)
	return s
}

func TestSetupConfiguresAndRestoresPodman(t *testing.T) {
	t.Parallel()
	s := newPodmanShell(t)
	s.run(`echo '{"default": [{"type": "insecureAcceptAnything"}]}' >/etc/containers/policy.json
printf '[[registry]]\nlocation = "docker.io"\n[[registry.mirror]]\nlocation = "old.test"\n' ` +
		`>/etc/containers/registries.conf`)

	s.run("p2pctl setup podman --dry-run", `(?s)127.0.0.1:5000/docker.io.*old.test`)
	s.run("p2pctl setup podman; podman pull docker.io/library/alpine:3", "^1 file changed",
		"^docker.io, ghcr.io and 1[01] more +only public images use the farm")
	s.awaitServed()

	s.run("podman tag docker.io/library/alpine:3 corp.example/app")
	s.run("p2pctl setup podman; p2pctl setup crio --dry-run", "^0 files changed", "^0 files would change")
	s.run(`p2pctl setup podman --undo; p2pctl doctor --image "" || true`,
		"^× podman .*not in the engine's active configuration",
		`^• podman +corp.example: not mirrored.*\n.*p2pctl setup podman --registry HOST`)
}

func TestSetupConfiguresAndRestoresContainerd(t *testing.T) {
	t.Parallel()
	for name, programs := range map[string]string{"version 1.6": "", "version 2": containerd2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newSetupShell(t, "containerd", filepath.Join(programs, "containerd"))
			s.h.UsePrograms(programs)
			s.setUpContainerd(programs != containerd2)
		})
	}
}

// startContainerd starts a containerd that the shell's systemctl can restart. It appends settings to config.toml and
// saves a copy of that file as "original".
func (s *shell) startContainerd(settings string) {
	s.run(`PATH=$REAL; mkdir run; mkfifo restart stopped; cat >original <<END; cp original /etc/containerd/config.toml
version = 2
root = "$HOME/root"
[plugins."io.containerd.grpc.v1.cri".cni]
  conf_dir = "$HOME/cni"
[plugins."io.containerd.internal.v1.opt"]
  path = "$HOME/opt"
` + settings + "END")

	s.binds["/run"] = filepath.Join(s.h.Dir(), "run")
	_, err := s.h.Start(s.w.ctx, netfarm.Spec{Name: "containerd", Binds: s.binds, OwnPIDs: true, Args: []string{
		"sh", "-c", "while :; do containerd & cat restart; kill -KILL $!; wait; echo >stopped; done",
	}})
	if err != nil {
		s.t.Fatal(err)
	}
	s.program("systemctl", `test "$*" = "restart containerd" && echo >restart && cat stopped`)
}

// setUpContainerd runs p2pctl setup containerd and then undoes it. needsPath indicates that config_path has no default,
// which is the case before containerd 2.
func (s *shell) setUpContainerd(needsPath bool) {
	s.startContainerd("")
	const doctor = `p2pctl doctor --engines containerd --image "" || true`
	const unchanged = "; cmp original /etc/containerd/config.toml; test ! -e /etc/containerd/certs.d/docker.io"

	s.until(doctor, "^× containerd .*config_path is empty")
	if needsPath {
		s.run("p2pctl setup containerd --reload true --reload-timeout 1ms || true"+unchanged,
			"config_path is empty; the original files were restored")
	}

	s.run("p2pctl setup containerd --reload-timeout 3m; p2pctl setup containerd --reload false",
		"^docker.io, ghcr.io and 11 more +all pulls use the farm$", `^[1-9]\d* files changed`, "^0 files changed")
	s.run("test ! -e /etc/containerd/certs.d/_default")
	s.pullByCRI("alpine:3")
	s.awaitServed()

	s.run("p2pctl setup containerd --undo" + unchanged)
	s.until(doctor, "^× containerd .*config_path is empty")
}

// pullByCRI pulls an image through the CRI API, as the kubelet does. It avoids ctr, which ignores config_path.
func (s *shell) pullByCRI(image string) {
	s.t.Helper()
	_, err := netfarm.PullByCRI(s.w.ctx, filepath.Join(s.binds["/run"], "containerd/containerd.sock"), noAuth, image)
	if err != nil {
		s.t.Fatal(err)
	}
}

func TestDoctorFindsClosedPorts(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "iptables", "podman")
	hosts := w.hosts(t, "h", 2)
	w.nodes(t, hosts, "")
	s := newShell(t, w, hosts[0], "containers")
	other := newShell(t, w, hosts[1], "containers")

	const doctor = `p2pctl doctor --image "" || echo exit $?`
	healthy := []string{"^√ to members", "^√ from members", "^√ gossip", "^√ clocks", "^√ internet"}

	// A missing engine causes a warning, unless the tests themselves run in a container.
	engine := []string{"^‼ engine", "^exit 3$"}
	for _, marker := range []string{"/.dockerenv", "/run/.containerenv"} {
		if _, err := os.Stat(marker); err == nil {
			engine = []string{"^• engine", "^exit 0$"}
		}
	}
	s.until(`p2pctl doctor --image "" && echo exit 0 || echo exit $?`, append(healthy, engine...)...)

	s.run("PATH=$REAL; iptables -A INPUT -p udp --dport 5946 -j DROP; " +
		"iptables -A INPUT ! -i lo -p tcp --dport 5947 -j DROP")
	s.until(doctor, "^√ to members", "^× from members", "^× gossip", "^exit 1$")
	other.until(doctor, "^× to members")
}

//go:build system

package registryapi_test

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/registrytest"
	"github.com/pullonce/pullonce/test/systemtest"
)

func run(t *testing.T, name string, args ...string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	out, err := exec.CommandContext(ctx, name, args...).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", filepath.Base(name), strings.Join(args, " "), err, out)
	}
	return strings.TrimSpace(string(out))
}

func TestSystemCranePushesAndPulls(t *testing.T) {
	_, host, name, digest := registrytest.PushedImage(t)
	tool := needs.Program(t, systemtest.Tool("crane/crane"))
	dir := t.TempDir()

	run(t, tool, "pull", "--format=oci", name, dir+"/layout")
	pushed := host + "/" + registrytest.HostedPrefix + "/crane/app:2"
	run(t, tool, "push", dir+"/layout", pushed)
	if got := run(t, tool, "digest", pushed); got != digest {
		t.Errorf("crane digest = %s; want %s", got, digest)
	}

	run(t, tool, "cp", name, host+"/"+registrytest.HostedPrefix+"/crane/copy:3") // uses cross-repository mounts
	run(t, tool, "tag", pushed, "latest")
	run(t, tool, "validate", "--remote", pushed)

	index := host + "/" + registrytest.HostedPrefix + "/crane/index:1"
	run(t, tool, "index", "append", "-m", pushed, "-t", index)
	run(t, tool, "validate", "--remote", index)

	if got := run(t, tool, "ls", host+"/"+registrytest.HostedPrefix+"/crane/app"); got != "2\nlatest" {
		t.Errorf("crane ls = %q; want 2 and latest", got)
	}
	if got := run(t, tool, "catalog", host); !strings.Contains(got, registrytest.HostedPrefix+"/crane/copy") {
		t.Errorf("crane catalog = %q; want it to list crane/copy", got)
	}

	run(t, tool, "delete", host+"/"+registrytest.HostedPrefix+"/crane/app:2")
	run(t, tool, "validate", "--remote", host+"/"+registrytest.HostedPrefix+"/crane/app:latest")

	out, err := exec.CommandContext(t.Context(), tool, "cp", name, host+"/library/app:1").CombinedOutput()
	if err == nil || !strings.Contains(string(out), "DENIED") ||
		!strings.Contains(string(out), registrytest.HostedPrefix) {
		t.Errorf("crane cp to a mirrored repository = %v, %s; want a DENIED error that mentions %s",
			err, out, registrytest.HostedPrefix)
	}
}

func TestSystemSkopeoPushesAndPulls(t *testing.T) {
	tool := needs.Program(t, "skopeo")
	p, host, name, digest := registrytest.PushedImage(t)
	dir := t.TempDir()
	copyTo := func(args ...string) {
		run(t, tool, append([]string{
			"copy", "--insecure-policy", "--src-tls-verify=false", "--dest-tls-verify=false", "--preserve-digests",
		}, args...)...)
	}

	copyTo("docker://"+name, "oci:"+dir+"/layout:1")
	copyTo("oci:"+dir+"/layout:1", "docker://"+host+"/"+registrytest.HostedPrefix+"/skopeo/app:1")
	q := registrytest.Pusher{T: t, Server: p.Server, Repo: registrytest.HostedPrefix + "/skopeo/app"}
	if got := q.Want(200, "HEAD", "/manifests/1", nil).Header.Get("Docker-Content-Digest"); got != digest {
		t.Errorf("digest after skopeo copy = %s; want %s", got, digest)
	}

	run(t, tool, "copy", "--insecure-policy", "--src-tls-verify=false", "--dest-tls-verify=false", "--format=v2s2",
		"docker://"+name, "docker://"+host+"/"+registrytest.HostedPrefix+"/skopeo/docker:1")
	q.Repo = registrytest.HostedPrefix + "/skopeo/docker"
	if got := q.Want(200, "HEAD", "/manifests/1", nil).Header.Get("Content-Type"); got != oci.MediaTypeDockerManifest {
		t.Errorf("Content-Type after skopeo copy --format=v2s2 = %s; want %s", got, oci.MediaTypeDockerManifest)
	}
	copyTo("docker://"+host+"/"+registrytest.HostedPrefix+"/skopeo/docker:1", "dir:"+dir+"/back")
}

func TestSystemPodmanPushesAndPulls(t *testing.T) {
	tool := needs.Program(t, "podman")
	needs.Root(t)
	p, host, name, _ := registrytest.PushedImage(t)

	dir, err := os.MkdirTemp("/tmp", "podman") // Podman rejects a --runroot path longer than 50 characters
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	podman := func(args ...string) {
		run(t, tool,
			append([]string{"--root", dir + "/root", "--runroot", dir + "/run", "--storage-driver", "vfs"}, args...)...)
	}
	t.Cleanup(func() {
		_ = exec.Command(tool, "--root", dir+"/root", "--runroot", dir+"/run", "--storage-driver", "vfs", "rmi", "-a",
			"-f").Run()
	})

	pushed := host + "/" + registrytest.HostedPrefix + "/podman/app:1"
	podman("pull", "-q", "--tls-verify=false", name)
	podman("tag", name, pushed)
	podman("push", "-q", "--tls-verify=false", pushed)
	podman("rmi", pushed, name)
	podman("pull", "-q", "--tls-verify=false", pushed)
	registrytest.Pusher{T: t, Server: p.Server, Repo: registrytest.HostedPrefix + "/podman/app"}.Want(200, "HEAD",
		"/manifests/1", nil)
}

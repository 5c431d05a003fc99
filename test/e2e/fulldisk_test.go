//go:build system

package e2e

import (
	"archive/tar"
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/pullonce/pullonce/test/needs"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/systemtest"
)

// On a nearly full disk, a small push succeeds immediately after an oversized push, and a minute after a cancelled one.
func TestFailedDockerPushFreesDisk(t *testing.T) {
	systemtest.OnlyLong(t, "internal/hosted/farmtest covers failed uploads")
	// This test does not run in parallel, because Docker compresses the large layer again for each of five attempts.
	// On a machine that is saturated by other tests, each attempt takes minutes.
	w := newWorldWithTimeout(t, 10*time.Minute, "dockerd", "docker")
	hosts := w.hosts(t, "h", 1)
	disk := filepath.Join(hosts[0].Dir(), "p2pd")
	if err := os.MkdirAll(disk, 0o700); err != nil {
		t.Fatal(err)
	}
	needs.NoError(t, syscall.Mount("tmpfs", disk, "tmpfs", 0, "size=120m,mode=700"))
	t.Cleanup(func() { _ = syscall.Unmount(disk, syscall.MNT_DETACH) })
	free := func() int64 {
		var fs syscall.Statfs_t
		if err := syscall.Statfs(disk, &fs); err != nil {
			t.Error(err)
		}
		return int64(fs.Bavail) * fs.Bsize
	}

	awaitCatalog(t, w.nodes(t, hosts, "")...)
	docker := w.dockerds(t, hosts)[0]
	cli := func(args ...string) string {
		t.Helper()
		out, err := docker.CLI(w.ctx, args...)
		if err != nil {
			t.Fatal(err)
		}
		return out
	}

	huge := w.importRandom(t, docker, "huge", 150*mib)
	small := []string{
		w.importRandom(t, docker, "before", 5*mib),
		w.importRandom(t, docker, "after-oversized", 5*mib),
		w.importRandom(t, docker, "after-cancelled", 5*mib),
	}
	cli("push", small[0])

	if out, err := docker.CLI(w.ctx, "push", huge); err == nil {
		t.Fatalf("oversized push succeeded; want an error\n%s", out)
	} else if !strings.Contains(out+err.Error(), "507") {
		t.Fatalf("oversized push = %v; want status 507\n%s", err, out)
	}
	cli("push", small[1])

	ctx, cancel := context.WithCancel(w.ctx)
	defer cancel()
	go func() {
		for ctx.Err() == nil && free() > 90*mib {
			time.Sleep(5 * time.Millisecond)
		}
		cancel()
	}()
	if _, err := docker.CLI(ctx, "push", huge); ctx.Err() == nil {
		t.Fatalf("docker push = %v before it was interrupted; want it to be still running", err)
	}

	// Fill the rest of the disk, so that the next push needs the space of the cancelled upload.
	time.Sleep(5 * time.Second)
	if got := free(); got > 90*mib {
		t.Fatalf("%d bytes are free after the cancelled push; want its upload to remain on the disk", got)
	}
	if err := os.WriteFile(filepath.Join(disk, "filler"), make([]byte, free()-3*mib), 0o600); err != nil {
		t.Fatal(err)
	}
	time.Sleep(time.Minute)
	cli("push", small[2])

	for _, image := range small {
		cli("rmi", image)
		cli("pull", image)
	}
}

// importRandom creates a Docker image that has one layer of random data, and returns its name in the hosted registry.
func (w *world) importRandom(t *testing.T, docker *netfarm.Docker, tag string, size int64) string {
	t.Helper()
	data := make([]byte, size)
	_, _ = rand.Read(data) // never fails

	var layer bytes.Buffer
	archive := tar.NewWriter(&layer)
	headerErr := archive.WriteHeader(&tar.Header{Name: "data", Mode: 0o600, Size: size})
	_, writeErr := archive.Write(data)
	file := filepath.Join(t.TempDir(), "layer.tar")
	if err := errors.Join(headerErr, writeErr, archive.Close(), os.WriteFile(file, layer.Bytes(), 0o600)); err != nil {
		t.Fatal(err)
	}

	image := nodePrefix + "/team/app:" + tag
	if _, err := docker.CLI(w.ctx, "import", file, image); err != nil {
		t.Fatal(err)
	}
	return image
}

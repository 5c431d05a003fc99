//go:build system

package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/netfarm"
)

// When podman pulls a new version of a zstd:chunked image, only the changed files are downloaded from the upstream.
func TestPodmanPullsOnlyChangedFiles(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "podman")
	quay := w.upstream(t, "quay", hub.Config{AuthOff: true}, netfarm.OneName("quay.io"))
	hosts := w.hosts(t, "h", 2)
	w.nodes(t, hosts, "upstreams: {quay.io: {}}\n")

	const files = 100
	const size = 100_000
	dir := filepath.Join(w.farm.Dir(), "files")
	write := func(from, to int) {
		t.Helper()
		for i := from; i < to; i++ {
			data := make([]byte, size)
			_, _ = rand.Read(data)
			if err := os.WriteFile(filepath.Join(dir, fmt.Sprint(i)), data, 0o600); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}

	builder, err := w.hosts(t, "builder", 1)[0].NewPodman("")
	if err != nil {
		t.Fatal(err)
	}
	publish := func(version string) {
		t.Helper()
		const file = "FROM scratch\nCOPY . /data\n"
		if err := os.WriteFile(filepath.Join(w.farm.Dir(), "Dockerfile"), []byte(file), 0o600); err != nil {
			t.Fatal(err)
		}
		w.within(t, pullTime, "podman build and push of version "+version, func(ctx context.Context) error {
			_, err := builder.CLI(ctx, "build", "--network", "none", "-f", filepath.Join(w.farm.Dir(), "Dockerfile"),
				"-t", "app:"+version, dir)
			if err == nil {
				_, err = builder.CLI(ctx, "push", "--compression-format", "zstd:chunked", "localhost/app:"+version,
					"quay.io/team/app:"+version)
			}
			return err
		})
	}

	readers := make([]*netfarm.Podman, len(hosts))
	for i, h := range hosts {
		if readers[i], err = h.NewPodman(mirrors); err == nil {
			err = readers[i].EnablePartialPulls()
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	pull := func(version string) int64 {
		t.Helper()
		before := quay.Stats().BlobBytes
		for i, p := range readers {
			w.within(t, pullTime, fmt.Sprintf("host %d: podman pull of version %s", i+1, version),
				func(ctx context.Context) error {
					image := "quay.io/team/app:" + version
					if err := p.Pull(ctx, image); err != nil {
						return err
					}
					return comparePulledFiles(ctx, p, image, dir)
				})
		}
		return quay.Stats().BlobBytes - before
	}

	write(0, files)
	publish("1")
	if got := pull("1"); got > files*size*11/10 {
		t.Errorf("upstream sent %d bytes for pulls on two hosts; want at most 110%% of the image size (%d bytes)",
			got, files*size)
	}

	write(0, 3)
	publish("2")
	if got := pull("2"); got > 10*size {
		t.Errorf("upstream sent %d bytes after three %d-byte files changed; want at most %d", got, size, 10*size)
	}
}

// comparePulledFiles returns an error unless /data in the image's top layer contains a copy of every file in dir. A
// successful partial pull does not guarantee this, because Podman 4.3 can discard the error for a corrupt range.
func comparePulledFiles(ctx context.Context, p *netfarm.Podman, image, dir string) error {
	layer, err := p.CLI(ctx, "image", "inspect", "--format", "{{.GraphDriver.Data.UpperDir}}", image)
	if err != nil {
		return err
	}
	files, err := os.ReadDir(dir)
	if err != nil {
		return err
	}

	for _, file := range files {
		want, err := os.ReadFile(filepath.Join(dir, file.Name()))
		if err != nil {
			return err
		}
		got, err := os.ReadFile(filepath.Join(layer, "data", file.Name()))
		if err != nil {
			return fmt.Errorf("read pulled file: %w", err)
		}
		if !bytes.Equal(got, want) {
			return fmt.Errorf("pulled file /data/%s differs from the published file", file.Name())
		}
	}
	return nil
}

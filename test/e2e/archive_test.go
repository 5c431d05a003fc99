//go:build system

package e2e

import (
	"context"
	"path/filepath"
	"testing"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
)

// checkArchives imports OCI layouts written by skopeo and ctr, using image names that do not exist on Docker Hub. It
// checks that Docker can pull the imported images on another host, and that skopeo can read exported archives.
func (w *world) checkArchives(
	t *testing.T, hosts []*netfarm.Host, docker *netfarm.Docker, containerd *netfarm.Containerd,
) {
	t.Helper()
	server := hosts[0]
	file := func(name string) string { return filepath.Join(server.Dir(), name) }
	run := func(args ...string) {
		t.Helper()
		if _, err := server.Run(w.ctx, netfarm.Spec{Args: args}); err != nil {
			t.Fatal(err)
		}
	}
	p2pctl := func(args ...string) {
		t.Helper()
		run(append([]string{w.programs.p2pctl, "--socket", server.AdminSocket(), "image"}, args...)...)
	}

	pull := func(name string, want *images.Image) {
		t.Helper()
		w.within(t, pullTime, "docker pull of imported image "+name, func(ctx context.Context) error {
			if err := docker.Pull(ctx, name); err != nil {
				return err
			}
			return wantImageID(want.Config.Digest.Hex())(docker.ImageID(ctx, name))
		})
	}

	plain := w.image(t, w.hub, "library/plain", "1",
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(62, mib)})
	run("skopeo", "copy", "--src-tls-verify=false", "docker://127.0.0.1:5000/library/plain:1",
		"oci:"+file("layout")+":7")
	p2pctl("import", file("layout"), "--name", "offline")
	pull("offline:7", plain)

	p2pctl("export", "offline:7", "app:1", "--file", file("two.tar"))
	run("skopeo", "copy", "oci-archive:"+file("two.tar")+":docker.io/library/offline:7", "dir:"+file("by-name"))
	p2pctl("export", "app:1", "--file", file("docker-format.tar"))
	run("skopeo", "copy", "oci-archive:"+file("docker-format.tar"), "dir:"+file("alone"))

	native, err := images.Build(w.ctx, file("images"),
		images.Spec{Compression: images.Gzip, Layers: images.RandomLayers(63, mib)})
	if err != nil {
		t.Fatal(err)
	}

	foreign := *plain
	foreign.Platform = new(*plain.Platform)
	foreign.Platform.Architecture = "s390x"
	index, err := images.Index(native, &foreign)
	if err != nil {
		t.Fatal(err)
	}
	w.put(t, w.hub, "library/multi", "1", index)

	const multi = "docker.io/library/multi:1"
	if err := containerd.Pull(w.ctx, "archives", map[string]string{"docker.io": hubToml}, multi); err != nil {
		t.Fatal(err)
	}
	_, err = containerd.CLI(w.ctx, "--namespace", "archives", "images", "export", file("ctr.tar"), multi)
	if err != nil {
		t.Fatal(err)
	}

	p2pctl("import", file("ctr.tar"), "--partial", "--name", "offline")
	pull("offline:1", native)
}

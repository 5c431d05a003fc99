//go:build system

package e2e

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

// A host without a node can pull from a node over TLS only if it trusts the CA that p2pctl ca prints. An authenticated
// user on that host can also push images and, with the deploy permission, run p2pctl remotely.
func TestRegistryServesRemoteClientsOverTLS(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "podman", "dockerd", "docker")
	hosts := w.hosts(t, "n", 3)
	client := w.hosts(t, "c", 1)[0]
	nodes := make([]*netfarm.Node, len(hosts))
	onAll(t, hosts, func(i int, h *netfarm.Host) (err error) {
		nodes[i], err = w.startNode(h, hosts, "", "P2PD_REGISTRY_TLS_MODE=farm",
			fmt.Sprintf("P2PD_REGISTRY_LISTEN=127.0.0.1:5000,%s:5000", h.Addr()))
		return err
	})
	if err := netfarm.WaitFarm(w.ctx, nodes...); err != nil {
		t.Fatal(err)
	}
	awaitCatalog(t, nodes...)

	admin, err := hosts[0].Admin()
	if err != nil {
		t.Fatal(err)
	}
	hash, err := bcrypt.GenerateFromPassword([]byte("secret"), bcrypt.MinCost)
	if err == nil {
		_, err = admin.SetUsers(w.ctx, []byte("alice:"+string(hash)+"\n"))
	}
	if err != nil {
		t.Fatal(err)
	}
	image := w.image(t, w.hub, "library/app", "1",
		images.Spec{Docker: true, Compression: images.Gzip, Layers: images.RandomLayers(71, 2*mib, mib)})

	names := maps.Clone(w.names)
	names["farm.internal"] = hosts[0].Addr()
	if err := client.Resolve(names); err != nil {
		t.Fatal(err)
	}

	certs := filepath.Join(client.Dir(), "certs.d")
	ca, err := hosts[1].Run(w.ctx,
		netfarm.Spec{Args: []string{w.programs.p2pctl, "ca", "--socket", hosts[1].AdminSocket()}})
	if err == nil {
		err = os.MkdirAll(certs, 0o755)
	}
	if err == nil {
		err = os.WriteFile(filepath.Join(certs, "ca.crt"), []byte(ca), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}

	podman, err := client.NewPodman("")
	if err != nil {
		t.Fatal(err)
	}
	byAddress := func(i int) string { return hosts[i].Addr().String() + ":5000" }
	const byName = "farm.internal:5000/farm.internal/team/app:1"
	podmanWithCA := func(ctx context.Context, args ...string) error {
		_, err := podman.CLI(ctx, append([]string{args[0], "--cert-dir", certs}, args[1:]...)...)
		return err
	}
	wantError := func(what, want string, err error) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: error = %v; want an error containing %q", what, err, want)
		}
	}

	for i := range nodes {
		ctx, cancel := context.WithTimeout(w.ctx, pullTime)
		err := process.Poll(ctx, func(ctx context.Context) error {
			return podmanWithCA(ctx, "pull", byAddress(i)+"/docker.io/library/app:1")
		})
		cancel()
		if err != nil {
			t.Errorf("pull from %s with the farm CA: %v", hosts[i].Name(), err)
		}

		_, err = podman.CLI(w.ctx, "pull", byAddress(i)+"/docker.io/library/app:1")
		wantError("pull from "+hosts[i].Name()+" without the CA", "x509", err)
	}

	upstream := byAddress(0) + "/docker.io/library/app:1"
	wantError("anonymous push", "authentication required", podmanWithCA(w.ctx, "push", upstream, byName))
	wantError("push with a wrong password", "authentication",
		podmanWithCA(w.ctx, "push", "--creds", "alice:wrong", upstream, byName))
	if err := podmanWithCA(w.ctx, "push", "--creds", "alice:secret", upstream, byName); err != nil {
		t.Fatalf("push as alice: %v", err)
	}

	wantError("anonymous pull by address", "needs a login, which works only under the host name farm.internal",
		podmanWithCA(w.ctx, "pull", byAddress(1)+"/farm.internal/team/app:1"))

	names["farm.internal"] = hosts[1].Addr()
	must(t, client.Resolve(names))
	wantError("anonymous pull by name", "log in as a user", podmanWithCA(w.ctx, "pull", byName))
	if err := podmanWithCA(w.ctx, "pull", "--creds", "alice:secret", byName); err != nil {
		t.Errorf("pull from the second node as alice: %v", err)
	}
	if err := wantImageID(image.Config.Digest.Hex())(podman.ImageID(w.ctx, byName)); err != nil {
		t.Error(err)
	}

	t.Run("Docker pushes through rotating DNS", func(t *testing.T) { w.pushThroughRotatingDNS(t, hosts, ca) })

	_, err = admin.SetPermissions(w.ctx, []byte("rules: [{match: farm.internal/team/*, who: alice, allow: deploy}]"))
	if err != nil {
		t.Fatal(err)
	}
	password := filepath.Join(client.Dir(), "password")
	if err := os.WriteFile(password, []byte("secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	p2pctl := func(passwordEnv string, args ...string) (string, error) {
		return client.Run(w.ctx, netfarm.Spec{Args: append([]string{w.programs.p2pctl}, args...), Env: []string{
			"P2PCTL_ADDRESS=https://" + byAddress(0) + ",https://" + byAddress(1),
			"P2PCTL_CA_FILE=" + filepath.Join(certs, "ca.crt"), "P2PCTL_USER=alice", passwordEnv,
		}})
	}

	const app = "farm.internal/team/app:1"
	const passwordEnv = "P2PCTL_PASSWORD=secret"
	out, err := p2pctl(passwordEnv, "warm", "--pin", "--wait=100%", app)
	if err != nil || !strings.Contains(out, app+" is pinned") {
		t.Errorf("remote warm --pin: error %v, output:\n%s\nwant confirmation that the image is pinned", err, out)
	}

	out, err = p2pctl("P2PCTL_PASSWORD_FILE="+password, "image", "inspect", app)
	if err != nil || !strings.Contains(out, hosts[1].Name()) {
		t.Errorf("remote image inspect: error %v, output:\n%s\nwant it to list host %s", err, out, hosts[1].Name())
	}

	_, err = p2pctl(passwordEnv, "pin", "app:1")
	wantError("pin without deploy permission", "no permission to deploy docker.io/library/app", err)
	_, err = p2pctl(passwordEnv, "status")
	wantError("remote p2pctl status", "must be run as root on a server", err)
}

// pushThroughRotatingDNS pushes an image as alice while each DNS query for farm.internal returns the next server.
// Docker opens a new connection for each request, so the requests of one upload reach different servers.
func (w *world) pushThroughRotatingDNS(t *testing.T, servers []*netfarm.Host, ca string) {
	client := w.hosts(t, "d", 1)[0]
	var queries atomic.Int64
	stop, err := client.ServeDNS(w.ctx, func(_ context.Context, _ netip.Addr, name string) ([]netip.Addr, bool) {
		if name != "farm.internal" {
			return nil, true
		}
		return []netip.Addr{servers[int(queries.Add(1))%len(servers)].Addr()}, true
	})
	must(t, err)
	defer stop()
	must(t, client.UseDNS(client))

	certs := filepath.Join(client.Dir(), "docker/certs.d/farm.internal:5000")
	must(t, os.MkdirAll(certs, 0o755))
	must(t, os.WriteFile(filepath.Join(certs, "ca.crt"), []byte(ca), 0o644))
	docker, err := client.StartDockerdWithBridge(w.ctx)
	must(t, err)

	const name = "farm.internal:5000/team/rotated:1"
	image := w.image(t, w.hub, "library/rotated", "1",
		images.Spec{Docker: true, Compression: images.Gzip, Layers: images.RandomLayers(72, 2*mib, mib, 4096)})
	for _, command := range []string{
		"pull rotated:1",
		"tag rotated:1 " + name,
		"login --username alice --password secret farm.internal:5000",
		"push " + name,
		"rmi rotated:1 " + name,
		"pull " + name,
	} {
		_, err := docker.CLI(w.ctx, append([]string{"--config", client.Dir()}, strings.Fields(command)...)...)
		must(t, err)
	}

	must(t, wantImageID(image.Config.Digest.Hex())(docker.ImageID(w.ctx, name)))
	if got := queries.Load(); got < 12 {
		t.Errorf("Docker sent %d DNS queries; want at least 12, one for each request of its 4 uploads", got)
	}
}

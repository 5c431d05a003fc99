//go:build system

package e2e

import (
	"context"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/crypto/bcrypt"

	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

// A host without a node pulls from a node's registry over TLS, and pushes to it as a user. It trusts the CA that p2pctl
// prints. Without this CA it gets nothing. With the right to deploy, the user also runs p2pctl there.
func TestARegistryOfTheFarmServesOtherHostsByTheFarmsCA(t *testing.T) {
	t.Parallel()
	w := newWorld(t, "podman")
	hosts, client := w.hosts(t, "n", 2), w.hosts(t, "c", 1)[0]
	nodes := make([]*netfarm.Node, len(hosts))
	onAll(t, hosts, func(i int, h *netfarm.Host) (err error) {
		nodes[i], err = w.startNode(h, hosts, "", "P2PD_REGISTRY_TLS_MODE=farm",
			fmt.Sprintf("P2PD_REGISTRY_LISTEN=127.0.0.1:5000,%s:5000", h.Addr()))
		return err
	})
	if err := netfarm.WaitFarm(w.ctx, nodes...); err != nil {
		t.Fatal(err)
	}
	hasCatalog(t, nodes...)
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
	trusting := func(ctx context.Context, args ...string) error {
		_, err := podman.CLI(ctx, append([]string{args[0], "--cert-dir", certs}, args[1:]...)...)
		return err
	}
	refused := func(what, why string, err error) {
		t.Helper()
		if err == nil || !strings.Contains(err.Error(), why) {
			t.Errorf("%s: %v; want %q", what, err, why)
		}
	}
	for i := range nodes {
		ctx, cancel := context.WithTimeout(w.ctx, pullTime)
		err := process.Poll(ctx, func(ctx context.Context) error {
			return trusting(ctx, "pull", byAddress(i)+"/docker.io/library/app:1")
		})
		cancel()
		if err != nil {
			t.Errorf("pull at %s with the CA: %v", hosts[i].Name(), err)
		}
		_, err = podman.CLI(w.ctx, "pull", byAddress(i)+"/docker.io/library/app:1")
		refused("pull at "+hosts[i].Name()+" without the CA", "x509", err)
	}
	upstream := byAddress(0) + "/docker.io/library/app:1"
	refused("push by nobody", "authentication", trusting(w.ctx, "push", upstream, byName))
	refused("push with a wrong password", "authentication",
		trusting(w.ctx, "push", "--creds", "alice:wrong", upstream, byName))
	if err := trusting(w.ctx, "push", "--creds", "alice:secret", upstream, byName); err != nil {
		t.Fatalf("push by a user: %v", err)
	}
	pulled := byAddress(1) + "/farm.internal/team/app:1"
	if err := trusting(w.ctx, "pull", pulled); err != nil {
		t.Errorf("pull by nobody at the other node: %v", err)
	}
	if err := wants(image.Config.Digest.Hex())(podman.ImageID(w.ctx, pulled)); err != nil {
		t.Error(err)
	}

	if _, err := admin.SetPermissions(w.ctx,
		[]byte("rules: [{match: farm.internal/team/*, who: alice, allow: deploy}]")); err != nil {
		t.Fatal(err)
	}
	password := filepath.Join(client.Dir(), "password")
	if err := os.WriteFile(password, []byte("secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	p2pctl := func(login string, args ...string) (string, error) {
		return client.Run(w.ctx, netfarm.Spec{Args: append([]string{w.programs.p2pctl}, args...), Env: []string{
			"P2PCTL_ADDRESS=https://" + byAddress(0) + ",https://" + byAddress(1),
			"P2PCTL_CA_FILE=" + filepath.Join(certs, "ca.crt"), "P2PCTL_USER=alice", login,
		}})
	}
	const app, byVariable = "farm.internal/team/app:1", "P2PCTL_PASSWORD=secret"
	if out, err := p2pctl(byVariable, "warm", "--pin", "--wait=100%",
		app); err != nil || !strings.Contains(out, app+" is pinned") {
		t.Errorf("warm --pin from outside the farm: %v\n%s", err, out)
	}
	if out, err := p2pctl("P2PCTL_PASSWORD_FILE="+password, "image", "inspect", app); err != nil ||
		!strings.Contains(out, hosts[1].Name()) {
		t.Errorf("image inspect from outside the farm: %v\n%s\nwant the name of %s", err, out, hosts[1].Name())
	}
	_, err = p2pctl(byVariable, "pin", "app:1")
	refused("pin of another repository", "no permission to deploy docker.io/library/app", err)
	_, err = p2pctl(byVariable, "status")
	refused("status from outside the farm", "must be run as root on a server", err)
}

//go:build system

package e2e

import (
	"context"
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/images"
	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

// A relayFarm has a server with containerd 2, an agent with containerd 2 and no egress, and an agent with containerd
// 1.7. All test hosts have private addresses, to which containerd 2 does not follow a challenge from loopback.
type relayFarm struct {
	*managedFarm
	engines []*netfarm.Containerd
}

var relayHosts = map[string]string{
	"_default": anyToml,
	"farm.internal": `[host."http://127.0.0.1:5000/v2/farm.internal"]
  capabilities = ["pull", "resolve", "push"]
  override_path = true
`,
}

// containerd uses the farm, and no password appears in a log, if token services have private addresses.
func TestTokenRelayKeepsPins(t *testing.T) {
	t.Parallel()
	w := newWorld(t, containerd2+"/containerd", docker26+"/containerd")
	corp := w.upstream(t, "corp", hub.Config{
		Users:   map[string]string{alice.User: alice.Password, bob.User: bob.Password, "farm": farmUser.Password},
		Private: map[string][]string{"team/app": {alice.User, farmUser.User}},
	}, netfarm.OneName("corp.example"))
	f := newRelayFarm(t, w)

	f.checkHosted()
	f.checkUpstream(corp)

	for _, h := range f.all {
		logs, _ := filepath.Glob(filepath.Join(h.Dir(), "p2pd*.log"))
		if len(logs) == 0 {
			t.Errorf("found no log of the node on %s", h.Name())
		}
		for _, path := range logs {
			if text, err := os.ReadFile(path); err != nil || strings.Contains(string(text), alice.Password) {
				t.Errorf("%s contains alice's password, or cannot be read: %v", path, err)
			}
		}
	}
}

func newRelayFarm(t *testing.T, w *world) relayFarm {
	t.Helper()
	f := relayFarm{managedFarm: &managedFarm{world: w, t: t}}
	password := filepath.Join(t.TempDir(), "password")
	f.must(os.WriteFile(password, []byte(farmUser.Password), 0o600))
	config := fmt.Sprintf("log: {level: debug}\nupstreams: {corp.example: {username: farm, password_file: %s}}\n",
		password)

	hosts := w.hosts(t, "h", 3)
	for i, programs := range []string{containerd2, containerd2, docker26} {
		hosts[i].UsePrograms(programs)
		engine, err := hosts[i].StartCRI(w.ctx, relayHosts)
		f.must(err)
		f.engines = append(f.engines, engine)

		spec := netfarm.NodeSpec{Program: w.programs.p2pd, Seeds: hosts, Config: config}
		f.all = append(f.all, &managedHost{Host: hosts[i], spec: spec})
	}

	f.startHosts(f.all[0])
	f.all[1].spec.Config += "egress: no\n"
	for _, h := range f.all[1:] {
		h.spec.Token = f.token(false)
	}
	f.startHosts(f.all[1:]...)
	for _, h := range f.all { // a node without egress owns no partitions, so awaitHealthy would never return
		f.must(h.node.Poll(w.ctx, func(ctx context.Context) error {
			if h.knownLeader(ctx) != f.all[0].id {
				return errors.New("the node does not know the catalog leader")
			}
			return nil
		}))
	}
	return f
}

// checkUpstream checks that passwords and identity tokens get the pinned version of a private image (P7) from a single
// download (P1), and that other credentials get nothing (P6) and cause a warning.
func (f relayFarm) checkUpstream(corp *hub.Hub) {
	const name = "corp.example/team/app:stable"
	pinned := f.image(f.t, corp, "team/app", "stable", images.Spec{Layers: images.RandomLayers(1, mib)})
	f.runOnLeader("pin", name)
	f.image(f.t, corp, "team/app", "stable", images.Spec{Layers: images.RandomLayers(2, mib)})

	for i, engine := range f.engines {
		for _, creds := range []netfarm.Credentials{alice, {Password: corp.IdentityToken(alice.User)}} {
			id, err := engine.PullByCRI(f.ctx, creds, name)
			if err := verifyImage(pinned, id, err); err != nil {
				f.t.Errorf("pull on host %d as %q: %v", i+1, creds.User, err)
			}
			f.must(engine.RemoveImage(f.ctx, name))
		}
	}
	checkDownloadCount(f.t, corp, pinned, 1)

	corp.SetPassword(alice.User, "changed")
	for _, creds := range []netfarm.Credentials{alice, bob, noAuth} {
		if _, err := f.engines[0].PullByCRI(f.ctx, creds, name); err == nil {
			f.t.Errorf("pull as %q succeeded; want an error", creds.User)
		}
	}

	f.must(process.Poll(f.ctx, func(context.Context) error {
		text := fmt.Sprint(f.p2pctl(f.all[0], "status"))
		if !strings.Contains(text, "exit status 3") || !strings.Contains(text, "pinned private image") {
			return fmt.Errorf("status = %s; want exit code 3 and a warning about the pin", text)
		}
		return nil
	}))
}

// checkHosted pushes through an agent and pulls on every host, with tokens from an external service.
func (f relayFarm) checkHosted() {
	const source, name = "docker.io/team/source:1", "farm.internal/team/app:1"
	image := f.image(f.t, f.hub, "team/source", "1", images.Spec{Layers: images.RandomLayers(3, mib)})
	permissions := filepath.Join(f.t.TempDir(), "permissions.yaml")
	f.must(os.WriteFile(permissions, []byte(f.startTokenService()), 0o600))
	f.runOnLeader("user", "permissions", permissions)

	pusher := f.engines[1]
	f.must(pusher.Pull(f.ctx, "default", relayHosts, source))
	f.must(errorOf(pusher.CLI(f.ctx, "images", "push", "--hosts-dir", pusher.HostsDir(),
		"--user", alice.User+":"+alice.Password, name, source)))

	for i, engine := range f.engines {
		if _, err := engine.PullByCRI(f.ctx, bob, name); err == nil {
			f.t.Errorf("pull on host %d as bob succeeded; want an error", i+1)
		}
		id, err := engine.PullByCRI(f.ctx, alice, name)
		if err := verifyImage(image, id, err); err != nil {
			f.t.Errorf("pull on host %d as alice: %v", i+1, err)
		}
	}
}

// startTokenService starts a token service that grants alice the requested actions on team/app. It returns the farm's
// permissions document.
func (f relayFarm) startTokenService() string {
	public, private, err := ed25519.GenerateKey(nil)
	f.must(err)
	der, err := x509.MarshalPKIXPublicKey(public)
	f.must(err)
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: private}, nil)
	f.must(err)

	host := f.hosts(f.t, "auth", 1)[0]
	listener, err := host.Listen(f.ctx, "tcp", ":8080")
	f.must(err)
	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if user, password, _ := r.BasicAuth(); user != alice.User || password != alice.Password {
			w.WriteHeader(http.StatusUnauthorized)
			return
		}

		var access []map[string]any
		for _, scope := range r.URL.Query()["scope"] {
			if actions, ok := strings.CutPrefix(scope, "repository:team/app:"); ok {
				access = append(access,
					map[string]any{"type": "repository", "name": "team/app", "actions": strings.Split(actions, ",")})
			}
		}
		expiry := time.Now().Add(time.Hour).Unix()
		claims := map[string]any{"iss": "test", "aud": "farm", "exp": expiry, "access": access}
		token, _ := jwt.Signed(signer).Claims(claims).Serialize() // an empty token fails the test
		_, _ = fmt.Fprintf(w, `{"token": %q}`, token)
	})}
	go func() { _ = server.Serve(listener) }()
	f.t.Cleanup(func() { _ = server.Close() })

	return fmt.Sprintf("token: {realm: 'http://%s:8080/token', service: farm, issuer: test, keys: %q}",
		host.Addr(), pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: der}))
}

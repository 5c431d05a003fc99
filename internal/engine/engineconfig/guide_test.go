package engineconfig

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/test/docpage"
)

// Setup rejects registry.mirrors with a link to the guide, and accepts the files that the guide converts them to.
func TestSetupAcceptsConvertedRegistryMirrors(t *testing.T) {
	const guide = "../../../docs/engines.md"
	text, err := os.ReadFile(guide)
	must(t, err)
	if heading := "### Convert registry.mirrors\n"; !strings.Contains(string(text), heading) {
		t.Fatalf("%s has no heading %q", guide, heading)
	}

	page := docpage.Read(t, "../../../docs/containerd.md")
	legacy := page.Take("registry.mirrors")
	e, config := engineWith(t, "containerd", "config.toml", legacy)
	_, err = e.Plan(t.Context(), mirror)
	if link := "engines.md#convert-registrymirrors"; err == nil || !strings.HasSuffix(err.Error(), link) {
		t.Fatalf("Plan = %v; want an error that links to %s", err, link)
	}

	converted := page.Take(`[host."https://mirror.example.com"]`)
	hosts := filepath.Join(e.Dir, "certs.d/docker.io/hosts.toml")
	must(t, os.MkdirAll(filepath.Dir(hosts), 0o755))
	must(t, os.WriteFile(hosts, []byte(converted), 0o644))
	editFile(t, config, strings.TrimPrefix(legacy, "version = 2\n"), "")
	apply(t, e, mirror)

	const node = "[host.\"http://127.0.0.1:5000\"]\n  capabilities = [\"pull\", \"resolve\"]\n"
	checkFile(t, hosts, strings.Replace(converted, "[host.", node+"[host.", 1))
	checkFile(t, config, "version = 2\n\n[plugins.\"io.containerd.grpc.v1.cri\".registry]\n"+
		"  config_path = \""+e.Dir+"/certs.d\"\n")
}

// The guide's file for a registry without mirrors ends with an empty [host] table. It must stay valid when setup adds
// the node to it.
func TestSetupAddsNodeToConvertedTLSSettings(t *testing.T) {
	converted := docpage.Read(t, "../../../docs/containerd.md").Take("\n[host]\n")
	e, _ := engineWith(t, "containerd", "config.toml", "version = 2\n")
	hosts := filepath.Join(e.Dir, "certs.d/registry.example.com/hosts.toml")
	must(t, os.MkdirAll(filepath.Dir(hosts), 0o755))
	must(t, os.WriteFile(hosts, []byte(converted), 0o644))
	apply(t, e, Mirror{Address: mirror.Address, Upstreams: []string{"registry.example.com"}})

	var got struct {
		CA   string
		Host map[string]struct{ CA string }
	}
	_, err := toml.DecodeFile(hosts, &got)
	must(t, err)
	const ca = "/etc/ssl/registry-ca.crt"
	if got.CA != ca || got.Host["http://"+mirror.Address].CA != ca {
		t.Errorf("hosts.toml = %+v; want the CA %s for both the registry and the node", got, ca)
	}
}

package engineconfig

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestSetupCopiesSigstoreSettingsToMirror(t *testing.T) {
	e, _ := engineWith(t, "podman", "registries.d/own.yaml", `docker:
  "*.io": {use-sigstore-attachments: true}
  ghcr.io/team: {use-sigstore-attachments: false}
  ghcr.io.test/team: {use-sigstore-attachments: true}
  127.0.0.1:5000/docker.io: {}
`)

	apply(t, e, mirror)
	checkFile(t, signaturesFileOf(e), signaturesHeader+`docker:
    127.0.0.1:5000/ghcr.io:
        use-sigstore-attachments: true
    127.0.0.1:5000/ghcr.io/team:
        use-sigstore-attachments: false
    127.0.0.1:5000/registry-1.docker.io:
        use-sigstore-attachments: true
`)

	undo(t, e)
	checkFile(t, signaturesFileOf(e), "")
}

func TestSetupSkipsGPGSignedRegistry(t *testing.T) {
	const gpg, anything = `[{"type": "signedBy"}]`, `[{"type": "insecureAcceptAnything"}]`
	for _, policy := range []string{
		`{"default": ` + anything + `, "transports": {"docker": {"ghcr.io/team": ` + gpg + `}}}`,
		`{"default": ` + gpg + `, "transports": {"docker": {"docker.io": ` + anything + `}}}`,
	} {
		e, _ := engineWith(t, "podman", "policy.json", policy)
		apply(t, e, mirror)

		file, _ := read(dropInOf(e))
		if strings.Contains(file.Text, "ghcr.io") || !strings.Contains(file.Text, "docker.io") {
			t.Errorf("with policy %s, %s = %q; want only docker.io", policy, filepath.Base(dropInOf(e)), file.Text)
		}
	}
}

// CRI-O has its own policy files, but shares its mirrors with Podman.
func TestSetupSkipsRegistryThatCRIORequiresGPGFor(t *testing.T) {
	const policy = `{"default": [{"type": "reject"}], "transports": {"docker": {"ghcr.io": [{"type": "signedBy"}]}}}`
	for _, engine := range []string{"podman", "crio"} {
		for _, name := range []string{"../crio/policy.json", "../crio/policies/production.json"} {
			e, path := engineWith(t, engine, name, policy)
			apply(t, e, mirror)

			file, _ := read(dropInOf(e))
			if strings.Contains(file.Text, "ghcr.io") || !strings.Contains(file.Text, "docker.io") {
				t.Errorf("setup %s with GPG in %s wrote %q; want only docker.io", engine, name, file.Text)
			}
			if reason := podmanFilesOf(t, e).unmirroredReason(e, "ghcr.io"); !strings.Contains(reason, path) {
				t.Errorf("reason for skipping ghcr.io = %q; want it to mention %s", reason, path)
			}
			must(t, os.Remove(path))
		}
	}
}

package engineconfig

import (
	"os"
	"path/filepath"
	"slices"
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

// Podman 6 also reads registries.rootful.d, and the directories in /usr/share/containers.
func TestSignatureFilesIncludePodman6Directories(t *testing.T) {
	root := t.TempDir()
	want := []string{
		root + "/etc/containers/registries.rootful.d/b.yaml",
		root + "/etc/containers/registries.d/a.yaml",
		root + "/usr/share/containers/registries.d/c.yaml",
	}
	e := Engine{Dir: root + "/etc/containers"}
	for _, path := range append(want, root+"/usr/share/containers/registries.d/a.yaml", signaturesFileOf(e)) {
		must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		must(t, os.WriteFile(path, nil, 0o644))
	}

	if got := signatureFiles(e); !slices.Equal(got, want) {
		t.Errorf("signatureFiles = %q; want %q", got, want)
	}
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

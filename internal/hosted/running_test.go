package hosted_test

import (
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/oci"
)

// reportRunning records that a container runs the named manifest, which its engine knows under the given repository.
func (p *repository) reportRunning(repository, name string) {
	_, err := p.f.Apply(p.t.Context(), "", catalog.SetSetting{
		Key:   state.RunningKeys + repository + "@" + p.named[name].Digest.String() + " linux/amd64",
		Value: []byte(time.Now().Add(time.Hour).UTC().Format(time.RFC3339)),
	})
	p.must(err)
}

func TestRetentionKeepsRunningImageUnderAnyName(t *testing.T) {
	for _, name := range []string{
		app.String(), "farm.internal:5000/team/app", "registry.lan:5000/farm.internal/team/app", "ghcr.io/other/name",
	} {
		withRetention(t, keepRule("*", 1, 1), func(p *repository) {
			for _, version := range []string{"stopped", "running", "current"} {
				p.push(version, "latest")
			}
			p.reportRunning(name, "running")
			p.checkRetain("current running")
		})
	}
}

// Podman often reports the digest of the platform's manifest. The indexes that list it are kept with all their parts,
// but an index that only shares another manifest with them is not.
func TestRetentionKeepsIndexOfRunningManifest(t *testing.T) {
	withRetention(t, keepRule("*", 1, 1), func(p *repository) {
		p.pushSigned("1", "latest")
		p.pushSigned("2", "latest")
		p.must(p.tryPut("outer", oci.Manifest{Manifests: []oci.Descriptor{p.named["2"]}}, "latest"))
		p.push("current", "latest")

		p.reportRunning(app.String(), "2.arm")
		p.checkRetain("2 2.arm 2.sbom 2.sig base current outer")
	})
}

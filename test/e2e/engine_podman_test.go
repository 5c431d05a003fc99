//go:build system

package e2e

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"github.com/pullonce/pullonce/test/netfarm"
	"github.com/pullonce/pullonce/test/process"
)

// signImage signs the hosted image team/signed with GPG, because Debian's Podman cannot verify sigstore signatures. It
// stores the signature in a directory, and tells Podman to look for it there. $1 is the image's digest.
const signImage = `set -e
export GNUPGHOME=$HOME/gpg; mkdir -m 700 gpg
gpg --batch --passphrase '' --quick-generate-key signer ed25519
gpg --export >signer.gpg
key=$(gpg --list-keys --with-colons | awk -F: '$1 == "fpr" {print $10; exit}')
signatures=signatures/team/signed@$(echo "$1" | tr : =)
mkdir -p "$signatures" .config/containers/registries.d
curl -fsS -u alice:a-long-password -o manifest.json "http://farm.internal:5000/v2/team/signed/manifests/$1"
skopeo standalone-sign manifest.json farm.internal:5000/team/signed:1 "$key" -o "$signatures/signature-1"
echo "docker: {'farm.internal:5000': {sigstore: 'file://$HOME/signatures'}}" >.config/containers/registries.d/farm.yaml`

// pushAsAlice lets alice push, and copies team/source:1 to the hosted name $3. $1 is crane, $2 is p2pctl, and $4 is
// unique for each call.
const pushAsAlice = `set -e
echo 'rules: [{match: "*", who: alice, allow: [read, write]}]' | "$2" user permissions -
echo a-long-password | "$1" auth login -u alice --password-stdin farm.internal:5000
"$1" pull --format oci 127.0.0.1:5000/team/source:1 "source-$4"
"$1" push --insecure "source-$4" "farm.internal:5000/$3"
"$1" auth logout farm.internal:5000`

// checkSignaturePolicy checks that p2pengine loads only the images that Podman's policy accepts under their real names.
func (f *engineFarm) checkSignaturePolicy(h *engineHost) {
	const accept, reject = `[{"type": "insecureAcceptAnything"}]`, `[{"type": "reject"}]`
	signedBy := fmt.Sprintf(`[{"type": "signedBy", "keyType": "GPGKeys", "keyPath": "%s/signer.gpg"}]`, h.Dir())
	// The scopes never change, because p2pengine keeps retrying the images that were rejected.
	setDefault := func(requirements string) {
		policy := fmt.Sprintf(`{"default": %s, "transports": {"docker": {
			"docker.io/team": %s, "docker.io/team/unsigned": %[3]s,
			"farm.internal:5000/team/signed": %[3]s, "farm.internal/team/unsigned": %[3]s
		}}}`, requirements, accept, signedBy)
		f.must(os.WriteFile(h.PodmanPolicyFile(), []byte(policy), 0o644))
	}
	defer setDefault(accept)

	for i, name := range []string{"allowed", "unsigned"} {
		f.put(f.t, f.hub, "team/"+name, "1", f.newVersion(uint64(6+i)))
	}
	signed := f.newVersion(8)
	for i, name := range []string{"team/unsigned:1", "team/signed:1"} {
		f.put(f.t, f.hub, "team/source", "1", signed)
		f.must(errorOf(h.Run(f.ctx, netfarm.Spec{
			Args: []string{"sh", "-c", pushAsAlice, "sh", f.programs.crane, f.programs.p2pctl, name, fmt.Sprint(i)},
			Env:  []string{"P2PCTL_ADDRESS=unix://" + h.AdminSocket()},
		})))
	}
	f.must(errorOf(h.Run(f.ctx, netfarm.Spec{
		Args:    []string{"sh", "-c", signImage, "sh", signed.Digest.String()},
		OwnPIDs: true, // stops gpg-agent
	})))

	for _, c := range []struct{ fallback, image, wantError string }{
		{accept, "docker.io/team/unsigned:1", "no signature exists"},
		{accept, "farm.internal/team/unsigned:1", "no signature exists"},
		{reject, "docker.io/team/allowed:1", ""},
		{reject, "farm.internal/team/signed:1", ""}, // also needs a login
	} {
		setDefault(c.fallback)
		if err := f.warmEngine(h, c.image, c.wantError); err != nil {
			f.t.Errorf("with the default %s: %v", c.fallback, err)
		}
	}

	if list, err := h.listImages(); err != nil || strings.Contains(list, "team/unsigned") {
		f.t.Errorf("podman images = %q, %v; want no unsigned image", list, err)
	}
}

// warmEngine warms h's engine. It returns an error unless the command fails with wantError, or succeeds if that is "".
func (f *engineFarm) warmEngine(h *engineHost, image, wantError string) error {
	warm := []string{"warm", image, "--engine", "--hosts", h.id}
	if wantError == "" {
		return f.p2pctl(f.leader(), append(warm, "--timeout", "1m")...)
	}

	ctx, cancel := context.WithTimeout(f.ctx, pullTime)
	defer cancel()
	var err error
	_ = process.Poll(ctx, func(context.Context) error { // err has the result
		err = f.p2pctl(f.leader(), append(warm, "--timeout", "1s")...)
		if err == nil || strings.Contains(err.Error(), wantError) {
			return nil
		}
		return err
	})
	if !strings.Contains(fmt.Sprint(err), wantError) {
		return fmt.Errorf("warm %s --engine = %w; want an error containing %q", image, err, wantError)
	}
	return nil
}

// checkOtherAddresses checks that a deployment exits with code 3 while Podman may have the old version under an address
// that p2pengine does not know (P7).
func (f *engineFarm) checkOtherAddresses(h *engineHost) {
	const name, other = "docker.io/team/api:stable", "registry.lan:5000/team/api:stable"
	old, next := f.newVersion(9), f.newVersion(10)
	f.put(f.t, f.hub, "team/api", "1", old)
	f.put(f.t, f.hub, "team/api", "2", next)
	wantDegraded := func(err error, reason string) {
		f.t.Helper()
		if text := fmt.Sprint(err); !strings.Contains(text, "exit status 3") || !strings.Contains(text, reason) {
			f.t.Errorf("deployment = %v; want exit code 3 and a warning with %q", err, reason)
		}
	}
	deploy := func(digest fmt.Stringer) error {
		return f.p2pctl(f.leader(), "warm", name+"@"+digest.String(), "--engine", "--pin", "--hosts", h.id)
	}

	f.must(deploy(old.Digest))
	f.must(h.tagImage(name, other))
	wantDegraded(deploy(next.Digest), other)
	f.must(h.removeImage(other))
	f.must(deploy(next.Digest))

	// Podman cannot list any image while the data of one image is damaged.
	files, _ := filepath.Glob(filepath.Join(h.Dir(), "podman/root/overlay-images", old.Config.Digest.Encoded(), "*"))
	for _, file := range files {
		intact, err := os.ReadFile(file)
		f.must(err)
		f.must(os.WriteFile(file, []byte("damaged"), 0o600))
		defer func() { f.must(os.WriteFile(file, intact, 0o600)) }()
	}
	if list, err := h.listImages(); err == nil {
		f.t.Fatalf("podman images = %q with a damaged image; want an error", list)
	}
	wantDegraded(deploy(next.Digest), "cannot list its images")
}

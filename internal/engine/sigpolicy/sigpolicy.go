// Package sigpolicy reads the signature policy of Podman and CRI-O, which containers-policy.json(5) describes.
//
// A policy maps scopes, such as a registry, a repository or one image, to requirements. Only the most specific scope
// that matches an image's name applies. This package finds that scope, and leaves the verification of signatures to the
// engine. A Policy is immutable, and safe for concurrent use.
package sigpolicy

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const fileName = "policy.json"

// Paths returns the files from which rootful Podman may read its policy. dir is Podman's configuration directory,
// normally /etc/containers. The files need not exist, and Podman's version determines which one it uses.
func Paths(dir string) []string {
	paths := []string{filepath.Join(dir, fileName)}
	if _, err := os.Stat(paths[0]); errors.Is(err, fs.ErrNotExist) {
		paths[0] = filepath.Join(dir, "../../usr/share/containers", fileName)
	}

	home, err := os.UserHomeDir()
	if err != nil { // systemd does not set HOME for root's services
		home = "/root"
	}
	return append(paths, filepath.Join(home, ".config/containers", fileName))
}

// A Policy holds the rules for images from registries.
type Policy struct {
	scopes   map[string]Rule
	fallback Rule
}

// A Rule lists the requirements that an image must meet.
type Rule []struct{ Type string }

// Restricts reports whether r rejects any image.
func (r Rule) Restricts() bool {
	for _, requirement := range r {
		if requirement.Type != "insecureAcceptAnything" {
			return true
		}
	}
	return false
}

func (r Rule) needsGPG() bool { return slices.Contains(r, struct{ Type string }{"signedBy"}) }

// Read reads a policy file. If the file does not exist, the error wraps fs.ErrNotExist.
func Read(path string) (Policy, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return Policy{}, fmt.Errorf("read the signature policy: %w", err)
	}

	var file struct {
		Default    Rule
		Transports struct{ Docker map[string]Rule }
	}
	if err := json.Unmarshal(text, &file); err != nil {
		return Policy{}, fmt.Errorf("parse the signature policy %s: %w", path, err)
	}

	p := Policy{scopes: file.Transports.Docker, fallback: file.Default}
	if rule, ok := p.scopes[""]; ok {
		p.fallback = rule
	}
	return p, nil
}

// Lookup returns the rule for name, which is a registry, a repository or a repository@digest. isDefault reports that no
// scope matches the name.
func (p Policy) Lookup(name string) (rule Rule, isDefault bool) {
	for _, scope := range scopesOf(name) {
		if rule, ok := p.scopes[scope]; ok {
			return rule, false
		}
	}
	return p.fallback, true
}

// scopesOf returns the scopes that match name, starting with the most specific.
func scopesOf(name string) []string {
	scopes := []string{name}
	name, _, _ = strings.Cut(name, "@")
	for ok := true; ok; name, _, ok = strings.CutLast(name, "/") {
		scopes = append(scopes, name)
	}

	host, _, _ := strings.Cut(name, ":")
	for _, domain, ok := strings.Cut(host, "."); ok; _, domain, ok = strings.Cut(domain, ".") {
		scopes = append(scopes, "*."+domain)
	}
	return scopes
}

// RestrictsTag reports whether repository:tag has a scope of its own that rejects any image. A pull by digest does not
// apply that scope.
func (p Policy) RestrictsTag(repository, tag string) bool {
	return p.scopes[repository+":"+tag].Restricts()
}

// NeedsGPG reports whether any image from registry must have a GPG signature.
func (p Policy) NeedsGPG(registry string) bool {
	for scope, rule := range p.scopes {
		if strings.HasPrefix(scope, registry+"/") && rule.needsGPG() {
			return true
		}
	}

	rule, _ := p.Lookup(registry)
	return rule.needsGPG()
}

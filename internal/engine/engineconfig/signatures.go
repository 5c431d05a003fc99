package engineconfig

import (
	"cmp"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/pullonce/pullonce/internal/engine/registriesconf"
	"github.com/pullonce/pullonce/internal/engine/sigpolicy"
)

const signaturesHeader = "# Written by p2pctl setup. It contains copies of entries in the other files here.\n"

func signaturesFileOf(e Engine) string {
	return filepath.Join(e.Dir, "registries.d", "zz-pullonce.yaml")
}

// signatureSettings represents a file in registries.d, which specifies where image signatures are stored.
type signatureSettings struct {
	Docker map[string]table `yaml:"docker"`
}

// planSignatures returns the change that keeps signature verification working for images pulled through the node.
//
// Podman and CRI-O look up signature settings in registries.d by image name. For a mirrored image, that name starts
// with the node's address, so the operator's entries do not match and signed images would be rejected as unsigned. The
// change therefore copies each relevant entry and prefixes its name with the node's address.
func planSignatures(e Engine, address string, registries []string) (Change, error) {
	own := signaturesFileOf(e)
	existing := map[string]table{}
	for _, path := range signatureFiles(e) {
		var settings signatureSettings
		file, err := read(path)
		if err := cmp.Or(err, inFile(path, yaml.Unmarshal([]byte(file.Text), &settings))); err != nil {
			return Change{}, err
		}
		maps.Copy(existing, settings.Docker)
	}

	copies := map[string]table{}
	for _, registry := range registries {
		if entry := registriesconf.Lookup(existing, registry); entry != nil {
			copies[address+"/"+registry] = entry
		}
		for scope, entry := range existing {
			if strings.HasPrefix(scope, registry+"/") {
				copies[address+"/"+scope] = entry
			}
		}
	}
	// Skip any scope (registry or repository name) that another file already defines, because a duplicate makes every
	// pull fail.
	maps.DeleteFunc(copies, func(scope string, _ table) bool { _, ok := existing[scope]; return ok })

	c, err := edit(own, func(string) (string, error) {
		raw, err := yaml.Marshal(signatureSettings{copies})
		return signaturesHeader + string(raw), err
	})
	if len(copies) == 0 {
		c.After = Content{}
	}
	return c, err
}

// signatureFiles returns the operator's files in the registries.d directories. Podman 6 reads all of the directories,
// and ignores a file if an earlier directory has one of the same name.
func signatureFiles(e Engine) []string {
	var paths []string
	seen := map[string]bool{filepath.Base(signaturesFileOf(e)): true}
	for _, root := range []string{e.Dir, filepath.Join(e.Dir, "../../usr/share/containers")} {
		for _, dir := range []string{"registries.rootful.d", "registries.d"} {
			found, _ := filepath.Glob(filepath.Join(root, dir, "*.yaml"))
			for _, path := range found {
				if !seen[filepath.Base(path)] {
					paths = append(paths, path)
				}
				seen[filepath.Base(path)] = true
			}
		}
	}
	return paths
}

// gpgPolicy returns the path of a signature policy that requires GPG signatures for images from registry, or "" if
// there is none. It includes CRI-O's policies even for Podman, because the two engines share their mirrors.
//
// GPG signatures are stored outside the registry and looked up by image path. A mirror changes that path, so the lookup
// would fail.
func gpgPolicy(e Engine, registry string) string {
	crio := filepath.Join(filepath.Dir(e.Dir), "crio")
	paths, _ := filepath.Glob(filepath.Join(crio, "policies", "*.json")) // one for each Kubernetes namespace
	for _, path := range slices.Concat(paths, []string{filepath.Join(crio, "policy.json")}, sigpolicy.Paths(e.Dir)) {
		policy, _ := sigpolicy.Read(path) // without a valid policy, the engine pulls nothing
		if policy.NeedsGPG(registry) {
			return path
		}
	}
	return ""
}

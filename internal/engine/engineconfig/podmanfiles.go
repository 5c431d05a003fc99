package engineconfig

import (
	"cmp"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/registriesconf"
)

// The names of setup's drop-ins for Podman and CRI-O. They sort last, because later files take precedence.
const (
	mirrorsDropIn = "zz-pullonce.conf"
	portsDropIn   = "zz-pullonce-ports.conf"
	hostedDropIn  = "zz-pullonce-hosted.conf"
)

// UsesRegistriesConf reports whether the engine is Podman or CRI-O, which share their files.
func (e Engine) UsesRegistriesConf() bool { return e.Name == "podman" || e.Name == "crio" }

func (e Engine) dropIn(name string) string { return filepath.Join(e.Dir, "registries.conf.d", name) }

func dropInOf(e Engine) string { return e.dropIn(mirrorsDropIn) }

func isOwnDropIn(path string) bool {
	return slices.Contains([]string{mirrorsDropIn, portsDropIn, hostedDropIn}, filepath.Base(path))
}

// localFiles returns a surveyor for this host's files.
func localFiles() surveyor { return surveyor{files: os.DirFS("/")} }

// podmanFiles holds the entries in the registries.conf files of Podman and CRI-O.
type podmanFiles struct {
	// effective is the result of all files that every Podman version reads.
	effective registriesconf.Entries
	// operators is like effective, but ignores setup's drop-ins. operatorsPaths lists its files.
	operators      registriesconf.Entries
	operatorsPaths []string
	// mirrored holds the entries in mirrorsDropIn. It is empty if that file is invalid.
	mirrored registriesconf.Entries
	// podman6 holds the files that only Podman 6 reads, by path. Setup's drop-ins would replace their entries. Setup
	// cannot copy them, because they may apply only to some users. See containers-config(5).
	podman6 map[string]registriesconf.Entries
}

// podmanFiles reads the engine's files. It fails if one of the operator's files is unreadable or invalid.
func (v surveyor) podmanFiles(e Engine) (podmanFiles, error) {
	f := podmanFiles{
		effective: registriesconf.Entries{},
		operators: registriesconf.Entries{},
		podman6:   v.podman6Files(e),
	}

	dropIns, err := v.glob(e.dropIn("*.conf"))
	for _, path := range append([]string{filepath.Join(e.Dir, "registries.conf")}, dropIns...) {
		entries, readErr := v.readRegistries(path)
		maps.Copy(f.effective, entries)
		if path == dropInOf(e) {
			f.mirrored = entries
		}
		if !isOwnDropIn(path) {
			maps.Copy(f.operators, entries)
			f.operatorsPaths = append(f.operatorsPaths, path)
			err = cmp.Or(err, readErr)
		}
	}
	return f, err
}

func (v surveyor) readRegistries(path string) (registriesconf.Entries, error) {
	file, err := v.read(path)
	if err != nil {
		return nil, err
	}
	entries, err := registriesconf.Parse(file.Text)
	return entries, inFile(path, err)
}

func (v surveyor) podman6Files(e Engine) map[string]registriesconf.Entries {
	vendor := filepath.Join(e.Dir, "../../usr/share/containers")
	patterns := []string{filepath.Join(vendor, "registries.conf"), filepath.Join(vendor, "registries.conf.d/*.conf")}
	for _, dir := range []string{vendor, e.Dir} {
		for _, users := range []string{"rootful.conf.d", "rootless.conf.d", "rootless.conf.d/*"} {
			patterns = append(patterns, filepath.Join(dir, "registries."+users, "*.conf"))
		}
	}

	files := map[string]registriesconf.Entries{}
	for _, pattern := range patterns {
		names, _ := fs.Glob(v.files, fsName(pattern))
		for _, name := range names {
			path := "/" + name
			if rest, isVendors := strings.CutPrefix(path, vendor); isVendors && v.hasAny(e.Dir+rest) {
				continue // the operator's file replaces the vendor's
			}
			files[path], _ = v.readRegistries(path) // with an invalid file, Podman 6 pulls nothing
		}
	}
	return files
}

// podman6Entry returns an entry for prefix from a file that only Podman 6 reads, and that file's path. It returns nil
// if no such entry has any settings.
func (f podmanFiles) podman6Entry(prefix string) (registriesconf.Entry, string) {
	for _, path := range slices.Sorted(maps.Keys(f.podman6)) {
		if entry, name := f.podman6[path].For(prefix); !entry.IsPlain(name) {
			return entry, path
		}
	}
	return nil, ""
}

// allOperators returns the operator's entries for any Podman version.
func (f podmanFiles) allOperators() registriesconf.Entries {
	all := registriesconf.Entries{}
	for _, entries := range f.podman6 {
		maps.Copy(all, entries)
	}
	maps.Copy(all, f.operators)
	return all
}

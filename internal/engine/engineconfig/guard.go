package engineconfig

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/pullonce/pullonce/internal/oci"
)

// A guard is a hosts.toml that makes Docker verify a registry's certificate although registry-mirrors is set (ADR 48).
// Without one, Docker 28 and later skip verification if DNS answers with a loopback address, even if the next answer
// sends the connection elsewhere. Docker does not do so for a registry that has two hosts, so a guard adds a second
// host.

const (
	guardHeader  = copyHeader + guardComment
	guardComment = "# Docker ignores insecure-registries if this file lists a host. " +
		"Run setup after you change that list.\n"

	// guardHost needs no DNS, and no program can listen on its port. Every request needs a capability that it lacks,
	// but some versions of Docker try it for downloads anyway, and report its error if the registry fails too.
	guardHost  = "https://127.0.0.1:0"
	guardEntry = "[host.\"" + guardHost + "\"]\n  capabilities = [\"resolve\"]\n"
	// exemptEntry replaces guardEntry in a file whose only purpose is to keep the guard in _default from applying.
	exemptEntry = "[host]\n"
)

// isGuard reports whether setup maintains a hosts.toml as a guard. This includes a guard from the guide for a manual
// setup.
func isGuard(text string) bool {
	isManual := strings.Contains(text, guardHost) && haveSameSettings(text, guardEntry)
	return isManual || strings.HasPrefix(text, guardHeader)
}

// guardEntries returns the entry for each of Docker's directories that needs a guard. trusted lists the directories
// that will contain the node's certificate, and insecure is the value of insecure-registries.
func guardEntries(e Engine, info dockerInfo, m Mirror, trusted, insecure []string) map[string]string {
	root := dockerHostsDir(e)
	entries := map[string]string{filepath.Join(root, defaultDir): guardEntry}

	// A registry with its own certificates does not use _default. The proxy verifies registries for Docker, and
	// follows changes to their certificates, which a guard would prevent.
	existing, _ := os.ReadDir(root)
	for _, entry := range existing {
		dir := filepath.Join(root, entry.Name())
		needsGuard := entry.Name() != oci.DockerHub && !e.isProxied(info, hostsDirName(dir))
		if needsGuard && certificateSettings(dir) != "" {
			entries[dir] = guardEntry
		}
	}

	// A proxied registry is its own second host, so that Docker reports the proxy's errors instead of guardHost's.
	for _, name := range m.all() {
		dir := filepath.Dir(info.hosts(e).path(name))
		usesOnlyGuard := certificateSettings(dir) == "" && !hasOwnDefaults(root)
		if usesOnlyGuard && !oci.SameRegistry(name, oci.DockerHub) && e.isProxied(info, name) {
			entries[dir] = fmt.Sprintf("[host.%q]\n", "https://"+name)
		}
	}

	// Hosted images keep using plain HTTP on port 80, or if the node has no certificate.
	if m.HostedPrefix != "" {
		entries[filepath.Join(root, m.HostedPrefix)] = exemptEntry
		entries[filepath.Join(root, m.HostedAddress())] = exemptEntry
	}
	for _, address := range m.plainAddresses() {
		if slices.Contains(insecure, address) {
			entries[filepath.Join(root, address)] = exemptEntry
		}
	}
	for _, dir := range trusted {
		entries[dir] = guardEntry
	}
	return entries
}

// hasOwnDefaults reports whether the _default directory below root has settings that setup did not write.
func hasOwnDefaults(root string) bool {
	return hasOwnDefaultFile(root) || certificateSettings(filepath.Join(root, defaultDir)) != ""
}

// hasOwnDefaultFile reports whether the _default directory below root has a hosts.toml that is not a guard.
func hasOwnDefaultFile(root string) bool {
	file, _ := read(filepath.Join(root, defaultDir, hostsFile))
	return file.Exists && !isGuard(file.Text)
}

// setGuards adds changes that write a guard into each directory in entries and delete all other guards. It skips
// directories that are not writable or whose hosts.toml is not a guard.
func (l *changeList) setGuards(e Engine, entries map[string]string, trusted []string) error {
	root := dockerHostsDir(e)
	paths := hostsTree{configPath: root}.files()
	for dir := range entries {
		paths = append(paths, filepath.Join(dir, hostsFile))
	}

	for _, path := range slices.Compact(slices.Sorted(slices.Values(paths))) {
		dir := filepath.Dir(path)
		if isManagedElsewhere(dir) {
			continue
		}

		var own []string
		if slices.Contains(trusted, dir) {
			own = []string{filepath.Join(dir, trustedName)}
		}

		err := l.amend(root, path, func(file Content) (Content, error) {
			switch {
			case file.Exists && !isGuard(file.Text):
				return file, nil
			case entries[dir] == "":
				return Content{}, nil
			}
			return Content{guardHeader + certificateSettings(dir, own...) + entries[dir], true}, nil
		})
		if err != nil && entries[dir] != "" {
			return err
		}
	}
	return nil
}

// isManagedElsewhere reports whether dir is a symbolic link, is immutable, or is on a read-only file system.
func isManagedElsewhere(dir string) bool {
	_, linkErr := os.Readlink(dir)
	return linkErr == nil || isReadOnly(dir)
}

// isReadOnly reports whether a file is immutable or on a read-only file system.
func isReadOnly(path string) bool {
	err := unix.Access(path, unix.W_OK)
	return errors.Is(err, unix.EROFS) || errors.Is(err, unix.EPERM)
}

package engineconfig

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"
)

// CertificateProblem returns a warning if a certificate was added, renamed or removed after the hosts.toml file in its
// directory was written. The warning includes the command that corrects the file. It returns "" if nothing has changed.
//
// It searches the default certs.d directories of Docker and containerd under host, the host's root directory, and
// checks only the files that list the node's port or contain the guard host that setup adds.
func CertificateProblem(host fs.FS, port string) string {
	check := certificateCheck{files: host, mountPath: "/", port: port, stat: fs.Stat}
	return cmp.Or(
		check.firstProblem("etc/docker/certs.d", "run sudo p2pctl setup docker"),
		check.firstProblem("etc/containerd/certs.d", "run sudo p2pctl setup containerd"))
}

// CertificateProblemInPod is like CertificateProblem for the directory that the Helm chart sets up. hostsDir holds the
// content of the directory at path. Certificates outside that directory are ignored, because the pod cannot see them.
func CertificateProblemInPod(hostsDir fs.FS, path, port string) string {
	// Do not follow symbolic links, which may also lead out of the directory.
	check := certificateCheck{files: hostsDir, mountPath: path, port: port, stat: fs.Lstat}
	return check.firstProblem(".", "delete the agent's pod")
}

// A certificateCheck compares hosts.toml files with the certificates that exist. It ignores files that it cannot read.
type certificateCheck struct {
	files     fs.FS
	mountPath string // absolute path of files on the host
	port      string // of the node
	stat      func(fs.FS, string) (fs.FileInfo, error)
}

// firstProblem checks each registry's directory in root. fix is the step that makes setup update the files.
func (c certificateCheck) firstProblem(root, fix string) string {
	m := Mirror{Address: "127.0.0.1:" + c.port}
	names, _ := fs.Glob(c.files, filepath.Join(root, "*", hostsFile))
	for _, name := range names {
		raw, _ := fs.ReadFile(c.files, name)
		var settings tlsSettings
		err := toml.Unmarshal(raw, &settings)
		listsNode := slices.ContainsFunc(slices.Collect(maps.Keys(settings.Host)), m.isInURL)
		if err != nil || (!listsNode && !isGuard(string(raw))) {
			continue
		}

		path := filepath.Join(c.mountPath, name)
		listed := settings.certificates(filepath.Dir(path))
		isGenerated := isFromSetup(withoutManagedHosts(string(raw), m.isInURL), m)

		if i := slices.IndexFunc(listed, c.isMissing); i >= 0 {
			if !isGenerated {
				fix = "correct the path, and then " + fix
			}
			return fmt.Sprintf("%s lists %s, which does not exist: %s", path, listed[i], fix)
		}
		if unlisted := c.findUnlisted(filepath.Dir(name), listed); isGenerated && unlisted != "" {
			return fmt.Sprintf("%s does not list %s, so the engine may ignore that certificate: %s",
				path, unlisted, fix)
		}
	}
	return ""
}

// statPath returns information about the file at an absolute path. It returns fs.ErrInvalid if the path is outside
// c.files.
func (c certificateCheck) statPath(path string) (fs.FileInfo, error) {
	name, err := filepath.Rel(c.mountPath, path)
	if err != nil || !filepath.IsLocal(name) {
		return nil, fs.ErrInvalid
	}
	return c.stat(c.files, name)
}

func (c certificateCheck) isMissing(path string) bool {
	_, err := c.statPath(path)
	return errors.Is(err, fs.ErrNotExist)
}

// isSameFile compares files rather than paths, because two engines may share a directory through a symbolic link.
func (c certificateCheck) isSameFile(a, b string) bool {
	infoA, _ := c.statPath(a)
	infoB, _ := c.statPath(b)
	return a == b || os.SameFile(infoA, infoB) // SameFile returns false for nil
}

// findUnlisted returns the path of a certificate in dir that is not among the listed paths, or "".
func (c certificateCheck) findUnlisted(dir string, listed []string) string {
	entries, _ := fs.ReadDir(c.files, dir)
	for _, entry := range entries {
		path := filepath.Join(c.mountPath, dir, entry.Name())
		isCertificate := strings.HasSuffix(path, ".crt") || strings.HasSuffix(path, ".cert")
		if isCertificate && !slices.ContainsFunc(listed, func(other string) bool { return c.isSameFile(path, other) }) {
			return path
		}
	}
	return ""
}

// certificates returns the sorted paths of all CAs, client certificates and keys in s and its hosts.
func (s tlsSettings) certificates(dir string) []string {
	paths := slices.Concat(pathsIn(s.CA, dir), pathsIn(s.Client, dir))
	for _, host := range s.Host {
		paths = append(paths, host.certificates(dir)...)
	}
	slices.Sort(paths)
	return paths
}

// pathsIn returns the paths in a hosts.toml value, which is a string or a list that may be nested. It resolves relative
// paths against dir.
func pathsIn(value any, dir string) (paths []string) {
	switch value := value.(type) {
	case []any:
		for _, element := range value {
			paths = append(paths, pathsIn(element, dir)...)
		}
	case string:
		if !filepath.IsAbs(value) {
			value = filepath.Join(dir, value)
		}
		paths = append(paths, filepath.Clean(value))
	}
	return paths
}

package engineconfig

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"syscall"

	"github.com/BurntSushi/toml"

	"github.com/pullonce/pullonce/internal/engine/dockerproxy"
	"github.com/pullonce/pullonce/internal/oci"
)

// This file lets Docker verify the node under its own names, localhost and the hosted prefix (ADR 54). Since version
// 29.10, Docker requires TLS for loopback addresses whenever insecure-registries is set.

const (
	// NodeCertificateFile holds the certificate and key that the node presents over loopback. All engines share it,
	// and the last undo removes it. It is not in the node's data directory, so that it lasts as long as the engines'
	// trust in it.
	NodeCertificateFile = nodeConfigDir + "/" + nodeCertificateName

	nodeConfigDir       = "/etc/p2pd"
	nodeCertificateName = "loopback-tls.pem"
	// trustedName is the name of the certificate's copies in an engine's certs.d.
	trustedName        = "pullonce.crt"
	certificateSubject = "Pullonce node"
)

// isCertificateFile reports whether path is NodeCertificateFile or one of its copies.
func isCertificateFile(path string) bool {
	return filepath.Base(path) == nodeCertificateName || filepath.Base(path) == trustedName
}

// isCertificateCopy reports whether the file at path holds a node's certificate, rather than a CA certificate that the
// operator has saved under the same name.
func isCertificateCopy(path string) bool {
	file, _ := read(path)
	block, _ := pem.Decode([]byte(file.Text))
	if filepath.Base(path) != trustedName || block == nil {
		return false
	}
	certificate, err := x509.ParseCertificate(block.Bytes)
	return err == nil && certificate.Subject.CommonName == certificateSubject
}

// etcPath returns the path of a file in /etc, relative to the engine's directory so that tests can move both.
func (e Engine) etcPath(path string) string {
	return filepath.Join(filepath.Dir(e.Dir), strings.TrimPrefix(path, "/etc/"))
}

// sharesFilesWithNode reports whether the node can read new files in its configuration directory. The package sets the
// directory's setgid bit for this purpose.
func sharesFilesWithNode(dir fs.FileInfo, err error) bool {
	return err == nil && dir.Mode()&fs.ModeSetgid != 0
}

// mayInstallCertificate reports whether the node can be expected to serve NodeCertificateFile once it exists.
func (e Engine) mayInstallCertificate(m Mirror) bool {
	return !m.LacksTLS && sharesFilesWithNode(os.Stat(e.etcPath(nodeConfigDir)))
}

// CanReadCertificate reports whether this process can read NodeCertificateFile, or will be able to once setup has
// created it. host is the host's root directory.
func CanReadCertificate(host fs.FS) bool {
	_, err := fs.ReadFile(host, fsName(NodeCertificateFile))
	if !errors.Is(err, fs.ErrNotExist) {
		return err == nil
	}

	dir, err := fs.Stat(host, fsName(nodeConfigDir))
	if !sharesFilesWithNode(dir, err) {
		return false
	}
	owner, hasOwner := dir.Sys().(*syscall.Stat_t)
	groups, _ := os.Getgroups() // the primary group is enough for the package
	return os.Geteuid() == 0 || (hasOwner && slices.Contains(append(groups, os.Getegid()), int(owner.Gid)))
}

func (m Mirror) port() string {
	_, port, _ := net.SplitHostPort(m.Address)
	return port
}

// LocalAddress returns the address with which image names refer to the node, normally localhost:5000.
func (m Mirror) LocalAddress() string {
	if address := "localhost:" + m.port(); m.isAt(address) {
		return address
	}
	return m.Address
}

// HostedAddress returns the registry address of hosted images, such as farm.internal:5000, or "" if there are none.
func (m Mirror) HostedAddress() string {
	if m.HostedPrefix == "" {
		return ""
	}
	return m.HostedPrefix + ":" + m.port()
}

// namedAddresses returns the node's addresses that have a host name, and for which engines can therefore verify it.
func (m Mirror) namedAddresses() []string {
	return slices.DeleteFunc([]string{m.LocalAddress(), m.HostedAddress()}, func(address string) bool {
		return address == "" || address == m.Address || slices.Contains(m.all(), address)
	})
}

// withAssumedPrefix returns m with a hosted prefix even if the node is not running and cannot report it. The prefix is
// then taken from an earlier setup, or is the default.
func (e Engine) withAssumedPrefix(m Mirror) Mirror {
	if !m.NotRunning || m.HostedPrefix != "" {
		return m
	}

	m.HostedPrefix = oci.DefaultHostedPrefix
	file, _ := read(e.etcPath(NodeCertificateFile)) // planNodeCertificate reports errors
	if names := certificateNames(file.Text); len(names) > 1 && upstreamPattern.MatchString(names[1]) {
		m.HostedPrefix = names[1]
	}
	if name, err := localFiles().hostedName(e); err == nil && name.lists(e) { // planHosted reports errors
		m.HostedPrefix = name.Prefix
	}
	return m
}

// certificateNames returns the host names in the text of NodeCertificateFile, or nil if the text is invalid.
func certificateNames(text string) []string {
	pair, err := tls.X509KeyPair([]byte(text), []byte(text))
	if err != nil {
		return nil
	}
	return pair.Leaf.DNSNames
}

// planNodeCertificate returns the changes that give the node a certificate, and that make Docker trust it for
// m.namedAddresses only. It also returns the directories that then contain a copy.
func planNodeCertificate(e Engine, m Mirror) (changes changeList, dirs []string, err error) {
	certificate, err := changes.installCertificate(e, m)
	if err != nil {
		return nil, nil, err
	}

	if certificate != "" {
		for _, address := range m.namedAddresses() {
			// The containerd image store prefers a directory such as localhost_5000_, which the classic store ignores.
			dirs = append(dirs, filepath.Join(dockerHostsDir(e), address),
				filepath.Dir(hostsTree{configPath: dockerHostsDir(e)}.path(address)))
		}
		dirs = slices.DeleteFunc(slices.Compact(dirs), isManagedElsewhere)
	}

	for _, dir := range dirs {
		err := changes.amend(dockerHostsDir(e), filepath.Join(dir, trustedName), func(Content) (Content, error) {
			return Content{certificate, true}, nil
		})
		if err != nil {
			return nil, nil, err
		}
		err = changes.amend(dockerHostsDir(e), filepath.Join(dir, hostsFile), func(file Content) (Content, error) {
			if haveSameSettings(file.Text, fmt.Sprintf("server = %q", "http://"+m.HostedAddress())) {
				return Content{}, nil // the certificate replaces this file, which can send passwords in plain HTTP
			}
			return file, nil
		})
		if err == nil {
			err = changes.editTrust(e, dir, withTrustedCA)
		}
		if err != nil {
			return nil, nil, err
		}
	}

	return changes, dirs, changes.removeTrust(e, dirs)
}

// installCertificate adds the change that gives the node a certificate, and returns that certificate without its key.
// It returns "" if the node could not serve one. If the certificate is new, the other clients' copies are updated too.
func (l *changeList) installCertificate(e Engine, m Mirror) (certificate string, err error) {
	if !e.mayInstallCertificate(m) {
		return "", nil
	}

	isNew := false
	err = l.amend("", e.etcPath(NodeCertificateFile), func(old Content) (Content, error) {
		file, err := withNodeCertificate(old, m)
		certificate = publicPart(file.Text)
		isNew = file != old
		return file, err
	})
	if err != nil || !isNew {
		return certificate, err
	}

	for _, path := range slices.DeleteFunc(e.certificateCopies(), l.deletes) {
		if err := l.set("", path, Content{certificate, true}); err != nil {
			return "", err
		}
	}
	return certificate, nil
}

// certificateCopies returns the paths of all clients' copies of the node's certificate.
func (e Engine) certificateCopies() (paths []string) {
	for _, dir := range []string{dockerCertsDir + "/*", "/etc/containers/certs.d/*", hostedDir} {
		found, _ := filepath.Glob(filepath.Join(e.etcPath(dir), trustedName))
		paths = append(paths, found...)
	}
	return slices.DeleteFunc(paths, func(path string) bool {
		return isManagedElsewhere(filepath.Dir(path)) || !isCertificateCopy(path)
	})
}

// removeUnusedCertificate adds the change that deletes the node's certificate if l deletes its last copy.
func (l *changeList) removeUnusedCertificate(e Engine) error {
	removesCopy := slices.ContainsFunc(*l, func(c Change) bool {
		return filepath.Base(c.Path) == trustedName && c.Before.Exists && !c.After.Exists
	})
	if !removesCopy || len(slices.DeleteFunc(e.certificateCopies(), l.deletes)) > 0 {
		return nil
	}
	return l.set("", e.etcPath(NodeCertificateFile), Content{})
}

// withNodeCertificate returns file if it has a certificate for the node's names, and a new certificate otherwise.
func withNodeCertificate(file Content, m Mirror) (Content, error) {
	names := []string{"localhost"}
	if m.HostedPrefix != "" {
		names = append(names, m.HostedPrefix)
	}
	if slices.Equal(certificateNames(file.Text), names) {
		return file, nil
	}

	certificate, key, err := dockerproxy.NewCertificate(certificateSubject, names)
	return Content{string(certificate) + string(key), true}, err
}

// publicPart returns the certificate in the text of NodeCertificateFile, without the key.
func publicPart(text string) string {
	for rest := []byte(text); ; {
		var block *pem.Block
		if block, rest = pem.Decode(rest); block == nil {
			return ""
		}
		if block.Type == "CERTIFICATE" {
			return string(pem.EncodeToMemory(block))
		}
	}
}

// removeTrust adds the changes that remove the certificate from each of Docker's directories that is not in kept.
func (l *changeList) removeTrust(e Engine, kept []string) error {
	r, _, err := e.readRecord()
	if err != nil {
		return err
	}

	paths, _ := filepath.Glob(filepath.Join(dockerHostsDir(e), "*", trustedName))
	for _, path := range paths {
		dir := filepath.Dir(path)
		if slices.Contains(kept, dir) || isManagedElsewhere(dir) || !isCertificateCopy(path) {
			continue
		}

		original := r.Originals[filepath.Join(dir, hostsFile)].Text
		err := l.editTrust(e, dir, func(text string, key toml.Key, path string) (string, error) {
			return withoutTrustedCA(text, original, key, path)
		})
		if err == nil {
			err = l.amend(dockerHostsDir(e), path, func(Content) (Content, error) { return Content{}, nil })
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// editTrust applies edit to each "ca" setting that Docker uses for the node in the operator's hosts.toml in dir, if
// there is such a file. Docker ignores the certificates that the file does not list.
func (l *changeList) editTrust(e Engine, dir string, edit func(string, toml.Key, string) (string, error)) error {
	return l.amend(dockerHostsDir(e), filepath.Join(dir, hostsFile), func(file Content) (_ Content, err error) {
		urls, syntaxErr := hosts(file.Text)
		if file.Text == "" || syntaxErr != nil || isGuard(file.Text) { // Docker ignores an empty or invalid file
			return file, nil
		}

		keys := []toml.Key{{"ca"}}
		for _, address := range urls {
			target, err := parseMirror(address)
			if err == nil && (target.Hostname() == "localhost" || hostsDirName(dir) == target.Host) {
				keys = append(keys, toml.Key{"host", address, "ca"})
			}
		}

		for _, key := range keys {
			if file.Text, err = edit(file.Text, key, filepath.Join(dir, trustedName)); err != nil {
				break
			}
		}
		return file, err
	})
}

// hostsDirName returns the registry address that a directory in certs.d stands for, in either of its spellings.
func hostsDirName(dir string) string {
	name, isEscaped := strings.CutSuffix(filepath.Base(dir), "_")
	if host, port, found := strings.CutLast(name, "_"); isEscaped && found {
		return host + ":" + port
	}
	return filepath.Base(dir)
}

// listedCAs returns the value of a "ca" setting in a hosts.toml as a list.
func listedCAs(text string, key toml.Key) []any {
	var all table
	_, _ = toml.Decode(text, &all) // an invalid file lists nothing
	return asList(lookup(all, key...))
}

func withTrustedCA(text string, key toml.Key, path string) (string, error) {
	listed := listedCAs(text, key)
	if slices.Contains(listed, any(path)) {
		return text, nil
	}
	return withValue(text, key, append(listed, path))
}

// withoutTrustedCA reverts withTrustedCA. original is the file's text before setup.
func withoutTrustedCA(text, original string, key toml.Key, path string) (string, error) {
	listed := listedCAs(text, key)
	rest := slices.DeleteFunc(slices.Clone(listed), func(other any) bool { return other == any(path) })
	switch {
	case len(rest) == len(listed):
		return text, nil
	case len(rest) == 0 && len(key) == 1:
		return withOriginalValue(text, "", key)
	case len(rest) == 0: // keep the host's table, even if it is now empty
		return withOriginalValue(text, "["+key[:len(key)-1].String()+"]", key)
	case reflect.DeepEqual(rest, listedCAs(original, key)):
		return withOriginalValue(text, original, key)
	}
	return withValue(text, key, rest)
}

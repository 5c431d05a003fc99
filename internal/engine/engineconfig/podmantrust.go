package engineconfig

import (
	"os"
	"path/filepath"
	"slices"

	"github.com/pullonce/pullonce/internal/support/filestat"
)

// podmanAddress returns the node's address in the mirrors of Podman and CRI-O.
//
// It prefers localhost, which the node's certificate covers, because Podman's --tls-verify=true skips any mirror that
// it cannot verify. It returns the IP address if there is no certificate, or if localhost would be resolved through
// DNS. Listing both addresses would double the wait whenever the node fails.
func (e Engine) podmanAddress(m Mirror) string {
	listed := e.hostsAddresses("localhost")
	isOther := func(ip string) bool { return !m.hasIP(ip) }
	if len(listed) == 0 || slices.ContainsFunc(listed, isOther) || !e.mayInstallCertificate(m) {
		return m.Address
	}
	return m.LocalAddress()
}

func podmanCertificate(e Engine, address string) string {
	return filepath.Join(e.Dir, "certs.d", address, trustedName)
}

// trustNodeInPodman adds the changes that make Podman and CRI-O trust the node's certificate for address, the result of
// podmanAddress, and for no other address.
func (l *changeList) trustNodeInPodman(e Engine, m Mirror, address string) error {
	if err := l.removePodmanTrust(e, "*"); err != nil || address == m.Address {
		return err
	}

	certificate, err := l.installCertificate(e, m)
	if err != nil {
		return err
	}
	return l.addPodmanTrust(e, certificate, address)
}

// addPodmanTrust adds the change that installs certificate for address.
func (l *changeList) addPodmanTrust(e Engine, certificate, address string) error {
	return l.set(filepath.Join(e.Dir, "certs.d"), podmanCertificate(e, address), Content{certificate, true})
}

// removePodmanTrust adds the changes that remove the node's certificate for the addresses that match pattern. It keeps
// the copies in a directory that is shared with Docker, as long as Docker is set up.
func (l *changeList) removePodmanTrust(e Engine, pattern string) error {
	docker := Engine{Dir: e.etcPath("/etc/docker")}
	paths, _ := filepath.Glob(podmanCertificate(e, pattern))
	for _, path := range paths {
		own, _ := os.Stat(path)
		dockers, _ := os.Stat(filepath.Join(dockerHostsDir(docker), filepath.Base(filepath.Dir(path)), trustedName))
		if !isCertificateCopy(path) || (os.SameFile(own, dockers) && filestat.Exists(docker.recordPath())) {
			continue
		}

		if err := l.set(filepath.Join(e.Dir, "certs.d"), path, Content{}); err != nil {
			return err
		}
	}
	return nil
}

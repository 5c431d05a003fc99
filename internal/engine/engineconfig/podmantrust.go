package engineconfig

import (
	"path/filepath"
	"slices"
)

// podmanAddress returns the node's address in the mirrors of Podman and CRI-O.
//
// With --tls-verify=true, Podman ignores "insecure" and skips a mirror that it cannot verify, so the address should be
// localhost, which the node's certificate covers. A second mirror with the IP address would double the wait whenever
// the node fails. The IP address is used only without a certificate, or if DNS would choose the address of localhost.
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
	if err := l.setPodmanTrust(e, ""); err != nil || address == m.Address {
		return err
	}

	certificate, err := l.installCertificate(e, m)
	if err != nil {
		return err
	}
	return l.setPodmanTrust(e, certificate, address)
}

// setPodmanTrust adds the changes that install certificate for the given addresses. If certificate is "", they remove
// it for all addresses instead.
func (l *changeList) setPodmanTrust(e Engine, certificate string, addresses ...string) error {
	var paths []string
	for _, address := range addresses {
		paths = append(paths, podmanCertificate(e, address))
	}
	if certificate == "" {
		paths, _ = filepath.Glob(podmanCertificate(e, "*"))
	}

	for _, path := range paths {
		if err := l.set(filepath.Join(e.Dir, "certs.d"), path, Content{certificate, certificate != ""}); err != nil {
			return err
		}
	}
	return nil
}

package engineconfig

import (
	"io/fs"
	"path/filepath"
	"slices"

	"github.com/BurntSushi/toml"
)

const setupDockerAgain = "run sudo p2pctl setup docker"

// outdatedDocker describes how Docker's settings for the node are out of date. problem is set if pulls fail, will fail
// with the newest Docker, or can expose a password. Otherwise, notice is set. Both have the form "cause: fix".
func (v surveyor) outdatedDocker(e Engine) (problem, notice string) {
	// If only root can read daemon.json, the other files can still show that setup is out of date.
	file, _ := v.read(filepath.Join(e.Dir, daemonFile))
	insecure, _ := daemonInsecure(file.Text)
	mirrors, _ := dockerMirrors(file.Text)
	isSetUp := v.hasAny(e.recordPath())
	if !isSetUp && !startsWith(mirrors, v.mirror) {
		return "", ""
	}

	defaultFile, _ := v.read(filepath.Join(dockerHostsDir(e), defaultDir, hostsFile))
	hasGuard := isGuard(defaultFile.Text)
	hasOwnEntries := len(slices.DeleteFunc(slices.Clone(insecure), v.mirror.isInURL)) > 0
	lacksGrantAddress := startsWith(mirrors, v.mirror) && !slices.Contains(insecure, v.mirror.grantAddress())

	hosted := v.mirror.HostedAddress()
	hostedDir := filepath.Join(dockerHostsDir(e), hosted)
	hostedFile, _ := v.read(filepath.Join(hostedDir, hostsFile))
	allowsHTTP := slices.Contains(insecure, hosted) || listsURL(hostedFile.Text, "http://"+hosted)

	switch {
	case hosted != "" && allowsHTTP && !v.mirror.LacksTLS:
		return "Docker can send passwords for " + hosted + " in plain HTTP to an address from DNS: " +
			"remove it from insecure-registries and its http URL from hosts.toml, then " + setupDockerAgain, ""
	case hasGuard && hasOwnEntries:
		return "Docker may ignore insecure-registries, which has changed since setup: " + setupDockerAgain, ""
	case v.hasAny(filepath.Join(hostedDir, trustedName)) && (v.mirror.LacksTLS || v.isMissing(NodeCertificateFile)):
		return "the node cannot read " + NodeCertificateFile + ", which Docker expects: " + setupDockerAgain, ""
	case isSetUp && hasGuard && hosted != "" && v.isMissing(hostedDir):
		return "Docker is not set up for " + hosted + ": " + setupDockerAgain, ""
	case insecure != nil && (lacksGrantAddress || v.lacksNodeCertificate(e)):
		return "Docker 29.10 and later cannot pull from the node's own addresses while insecure-registries is set: " +
			setupDockerAgain, ""
	case isSetUp && v.lacksNodeCertificate(e), !isSetUp && !hasOwnEntries && !defaultFile.Exists:
		return "", "Docker's certificate settings are out of date: " + setupDockerAgain
	case lacksLazyPull(file.Text):
		return "", "fast start has no effect with Docker 29.9 and later: " + setupDockerAgain
	}
	return "", ""
}

// listsURL reports whether a hosts.toml has url as its server or as one of its hosts.
func listsURL(text, url string) bool {
	var top struct{ Server string }
	_, _ = toml.Decode(text, &top) // Docker ignores an invalid file
	urls, _ := hosts(text)
	return slices.ContainsFunc(append(urls, top.Server), func(listed string) bool { return sameURL(listed, url) })
}

// lacksNodeCertificate reports whether setup would install the node's certificate for an address that lacks it.
func (v surveyor) lacksNodeCertificate(e Engine) bool {
	if v.mirror.LacksTLS || !sharesFilesWithNode(fs.Stat(v.files, fsName(nodeConfigDir))) {
		return false
	}

	return slices.ContainsFunc(v.mirror.namedAddresses(), func(address string) bool {
		dir := filepath.Join(dockerHostsDir(e), address)
		_, linkErr := fs.ReadLink(v.files, fsName(dir)) // setup skips a linked directory
		return linkErr != nil && v.isMissing(filepath.Join(dir, trustedName))
	})
}

// lacksLazyPull reports whether daemon.json text selects the fast start snapshotter without setting lazy-pull.
func lacksLazyPull(text string) bool {
	var config dockerStorage
	err := decodeDaemonJSON(text, &config)
	_, isSet := config.Features[lazyPullFeature]
	return err == nil && config.Driver == Snapshotter && !isSet
}

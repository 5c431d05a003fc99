package engineconfig

import (
	"io/fs"
	"path/filepath"
	"slices"
)

const setupDockerAgain = "run sudo p2pctl setup docker"

// outdatedDocker describes how the files that setup wrote for Docker are out of date. problem is set if pulls fail or
// will fail with the newest Docker, and notice is set otherwise. Each ends with the command that corrects it.
func (v surveyor) outdatedDocker(e Engine) (problem, notice string) {
	if !v.hasAny(e.recordPath()) {
		return "", ""
	}

	// If only root can read daemon.json, the other files can still show that setup is out of date.
	file, _ := v.read(filepath.Join(e.Dir, daemonFile))
	insecure, _ := daemonInsecure(file.Text)
	mirrors, _ := dockerMirrors(file.Text)

	defaultFile, _ := v.read(filepath.Join(dockerHostsDir(e), defaultDir, hostsFile))
	hasOwnEntries := len(slices.DeleteFunc(slices.Clone(insecure), v.mirror.isInURL)) > 0
	lacksGrantAddress := !slices.Contains(insecure, v.mirror.grantAddress())

	switch {
	case hasOwnEntries && isGuard(defaultFile.Text):
		return "Docker may ignore insecure-registries, which has changed since setup: " + setupDockerAgain, ""
	case insecure != nil && (lacksGrantAddress || v.lacksNodeCertificate(e)):
		return "Docker 29.10 and later cannot pull from the node's own addresses, because insecure-registries is set: " +
			setupDockerAgain, ""
	case v.lacksNodeCertificate(e), startsWith(mirrors, v.mirror) && !hasOwnEntries && !defaultFile.Exists:
		return "", "Docker's certificate settings are out of date: " + setupDockerAgain
	case lacksLazyPull(file.Text):
		return "", "fast start has no effect on Docker 29.9 and later: " + setupDockerAgain + " --fast-start"
	}
	return "", ""
}

// lacksNodeCertificate reports whether setup would install the node's certificate for an address that lacks it.
func (v surveyor) lacksNodeCertificate(e Engine) bool {
	return sharesFilesWithNode(fs.Stat(v.files, fsName(nodeConfigDir))) &&
		slices.ContainsFunc(v.mirror.namedAddresses(), func(address string) bool {
			return v.isMissing(filepath.Join(dockerHostsDir(e), address, trustedName))
		})
}

// lacksLazyPull reports whether daemon.json text selects the fast start snapshotter without the feature lazy-pull.
func lacksLazyPull(text string) bool {
	var config dockerStorage
	return decodeDaemonJSON(text, &config) == nil && config.Driver == Snapshotter && !config.Features[lazyPullFeature]
}

package engineconfig

import (
	"cmp"
	"context"
	"path/filepath"
	"slices"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

// planDocker returns the changes that make m Docker's first mirror. For Docker Hub, it edits both daemon.json and
// hosts.toml (see hubFile). For other upstreams, it edits hosts.toml files if dockerd supports them. It also installs
// the node's certificate, and adds the guards that the mirror makes necessary.
func planDocker(ctx context.Context, e Engine, m Mirror) ([]Change, error) {
	info, err := e.queryDocker(ctx, e)
	if err != nil {
		return nil, err
	}

	if info.isSnap() {
		return nil, cmp.Or(info.checkSnap(m), info.checkHubVerification(ctx, e, m))
	}
	if err := info.checkMirrorFlag(e); err != nil {
		return nil, err
	}

	daemon, err := planDaemonFile(e, m)
	if err != nil {
		return nil, err
	}
	changes, trusted, err := planNodeCertificate(e, m)
	if err != nil {
		return nil, err
	}
	files, err := planDockerHosts(ctx, e, info, m)
	if err != nil {
		return nil, err
	}
	changes.add(files...)

	var guards map[string]string
	mirrors, _ := dockerMirrors(daemon.After.Text)                  // checked by planDaemonFile
	if startsWith(mirrors, m) && !info.hasOperatorsInsecure(e, m) { // a guard would override insecure-registries
		insecure, _ := daemonInsecure(daemon.After.Text)
		guards = guardEntries(e, info, m, trusted, insecure)
	}
	err = changes.setGuards(e, guards, trusted)

	return append(changes, daemon), err // daemon.json comes last, because it is unsafe without hosts.toml
}

// planDaemonFile returns the change that lists the node in daemon.json, in place of its previous addresses.
func planDaemonFile(e Engine, m Mirror) (Change, error) {
	path := filepath.Join(e.Dir, daemonFile)
	previous := e.previousAddresses(m)

	c, err := edit(path, func(text string) (string, error) {
		if m.skipsDockerHub {
			return text, nil
		}

		text, err := previous.withoutPlainAddresses(text, previous.Originals[path].Text)
		if err == nil {
			text, err = withPlainAddresses(text, m)
		}
		if err == nil && lacksLazyPull(text) { // a reload applies this, whereas the setup of fast start restarts Docker
			text, err = withStorageDriver(text)
		}
		if err != nil {
			return "", err
		}

		mirrors, err := dockerMirrors(text)
		if err != nil || (startsWith(mirrors, m) && !slices.ContainsFunc(mirrors, previous.isMirror)) {
			return text, err
		}
		return withDockerMirrors(text, append([]string{m.url()}, e.otherMirrors(mirrors, m)...))
	})

	if c.After.Text == c.Before.Text {
		c.After = c.Before // do not create an empty file
	}
	return c, err
}

// planDockerHosts returns the changes that make m the first host of each registry that needs a hosts.toml.
func planDockerHosts(ctx context.Context, e Engine, info dockerInfo, m Mirror) ([]Change, error) {
	tree := info.hostsWithHub(ctx, e, m)
	registries := info.withHostsFile(e, m, m.all())
	if m.skipsDockerHub {
		files, err := tree.plan(e, m, registries)
		return slices.DeleteFunc(files, func(c Change) bool { return c.Path == tree.path(oci.DockerHub) }), err
	}

	if info.needsHubFile(ctx, e, m) {
		registries = append(registries, oci.DockerHub)
		m.Upstreams = append(slices.Clone(m.Upstreams), oci.DockerHub) // fail if the file cannot be edited
	}
	return tree.plan(e, m, registries)
}

// CheckDockerVerification returns a *ManualSetupError if setup has run, but would now change the node's certificate or
// a guard. Any other error means that Docker did not respond or that its files are invalid. It returns nil for other
// engines.
func (e Engine) CheckDockerVerification(ctx context.Context, m Mirror) error {
	if e.queryDocker == nil || !filestat.Exists(e.recordPath()) {
		return nil
	}

	changes, err := e.Plan(ctx, m)
	at := slices.IndexFunc(changes, func(c Change) bool {
		return isCertificateFile(c.Path) || isGuard(c.Before.Text) || isGuard(c.After.Text)
	})
	if err != nil || at < 0 {
		return err
	}
	return &ManualSetupError{
		Cause: "its certificate settings are out of date, starting with " + changes[at].Path,
		Fix:   setupDockerAgain,
	}
}

// undoDocker returns the changes that remove the node from daemon.json and from certs.d.
func undoDocker(e Engine, r record) ([]Change, error) {
	daemon, err := r.undoDaemonFile(e.Dir)
	if err != nil {
		return nil, err
	}
	files, err := r.undoHosts(hostsTree{configPath: dockerHostsDir(e)}.files())
	if err != nil {
		return nil, err
	}

	changes := changeList(append(daemon, files...))
	if err := changes.setGuards(e, nil, nil); err != nil {
		return nil, err
	}
	err = changes.removeTrust(e, nil)
	return slices.DeleteFunc(changes, func(c Change) bool { return c.Before == c.After }), err
}

// undoDaemonFile returns the change that removes the node from the daemon.json in dir, if that file lists the node.
func (r record) undoDaemonFile(dir string) ([]Change, error) {
	path := filepath.Join(dir, daemonFile)
	return r.removeMirrors(func(text string) (string, error) {
		text, err := r.withoutPlainAddresses(text, r.Originals[path].Text)
		if err != nil {
			return "", err
		}

		mirrors, err := dockerMirrors(text)
		if err != nil || !slices.ContainsFunc(mirrors, r.isNode) {
			return text, err
		}

		if others := slices.DeleteFunc(mirrors, r.isNode); len(others) > 0 {
			return withDockerMirrors(text, others)
		}
		return withoutJSONKey(text, "registry-mirrors")
	}, path)
}

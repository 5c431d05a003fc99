package engineconfig

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/engine/registriesconf"
)

// This file lets an engine push and pull hosted images (ADR 55).
//
// Another program can rewrite /etc/hosts at any time, after which DNS decides where the hosted prefix leads. No setting
// here therefore allows plain HTTP for that name. containerd connects to the node's IP address, and the other engines
// verify the node's certificate.

// hostedHeader marks the files that an engine needs only for hosted images.
const hostedHeader = copyHeader + "# p2pctl setup --hosted --undo removes it.\n"

func isHostedFile(file Content) bool { return strings.HasPrefix(file.Text, hostedHeader) }

// OtherClients returns an Engine that stands for clients such as crane, which need only the name in /etc/hosts and the
// node's certificate. Use it only for hosted images.
func OtherClients() Engine { return Engine{Name: "other clients", Dir: hostedDir, Hosted: true} }

// ResolvesHostedPrefix reports whether the engine finds the node through /etc/hosts.
func (e Engine) ResolvesHostedPrefix() bool { return e.Name != "containerd" && !e.ProxiesHosted() }

// ProxiesHosted reports whether the registry proxy provides the engine's hosted images, which then need no settings.
func (e Engine) ProxiesHosted() bool { return e.Name == "docker" && e.hasRegistryProxy() }

func (e Engine) hasRegistryProxy() bool { return e.plannedProxy != nil || UsesProxy() }

// CheckHosted returns an error if the engine cannot safely be set up for hosted images. It may make a DNS query.
func (e Engine) CheckHosted(ctx context.Context, m Mirror) error {
	switch {
	case m.HostedPrefix == "":
		return errors.New("the node's hosted.prefix setting is empty")
	case !e.ResolvesHostedPrefix():
		return nil
	case e.Name != "docker" && !e.mayInstallCertificate(m):
		return fmt.Errorf("the node cannot read new files in %s, such as its certificate: "+
			`see "The engine cannot pull from the node's own address" in troubleshooting.md`, nodeConfigDir)
	}
	return e.checkName(ctx, m)
}

// PlanName returns the changes that set up only the name and the certificate. Pass them to WriteHosted.
func (e Engine) PlanName(ctx context.Context, m Mirror) ([]Change, error) {
	var changes changeList
	err := changes.planHosted(ctx, e, m)
	return changes.effective(), err
}

// planHosted adds the changes that set the engine up for hosted images, if e.Hosted is set or an earlier setup has
// done so for the same prefix. The node chooses the prefix, so a new prefix needs the operator's consent again.
func (l *changeList) planHosted(ctx context.Context, e Engine, m Mirror) error {
	name, err := l.hostedName(e)
	if err != nil {
		return err
	}

	isKept := name.lists(e) && name.Prefix == m.HostedPrefix
	if !e.Hosted && !isKept {
		return l.undoHosted(e)
	}

	if err := l.removeHostedFiles(e); err != nil {
		return err
	}
	if e.hostedFiles != nil {
		if err := e.hostedFiles(l, e, m); err != nil {
			return err
		}
	}
	return l.addToName(ctx, e, m, name)
}

// PlanHostedUndo returns the changes that remove the engines' settings for hosted images, and keep their mirrors. It
// needs neither the node nor the engines. Pass the changes to WriteHosted.
func PlanHostedUndo(engines ...Engine) ([]Change, error) {
	var changes changeList
	for _, e := range engines {
		if err := errors.Join(changes.undoHosted(e), changes.removeUnusedCertificate(e)); err != nil {
			return nil, err
		}
	}
	return changes.effective(), nil
}

// WriteHosted applies the result of PlanName or PlanHostedUndo.
func WriteHosted(ctx context.Context, changes []Change) error {
	if _, err := writeAll(changes); err != nil || !needReload(changes) {
		return err
	}
	return reloadActiveCRIO(ctx) // only the drop-in needs a reload
}

func (l *changeList) undoHosted(e Engine) error {
	name, err := l.hostedName(e)
	if err != nil {
		return err
	}
	if err := l.removeHostedFiles(e); err != nil || !name.lists(e) {
		return err
	}

	if e.UsesRegistriesConf() {
		if err := l.removePodmanTrust(e, name.mirror().HostedAddress()); err != nil {
			return err
		}
	}
	return l.removeFromName(e, name)
}

func (l *changeList) removeHostedFiles(e Engine) error {
	r, _, err := e.readRecord()
	if err != nil {
		return err
	}

	for _, path := range slices.Sorted(maps.Keys(r.Originals)) {
		if file, _ := read(path); isHostedFile(file) { // an unreadable file is not setup's
			if err := l.set("", path, Content{}); err != nil {
				return err
			}
		}
	}
	return nil
}

// hostedContainerdFiles adds the hosts.toml files for hosted images, with and without the port in their names. It keeps
// the operator's files, provided that they list the node.
func hostedContainerdFiles(l *changeList, e Engine, m Mirror) error {
	_, dir, err := planConfigPath(e)
	if err != nil {
		return err
	}

	tree := hostsTree{configPath: dir}
	entry := fmt.Sprintf("[host.%q]\n  capabilities = [\"pull\", \"resolve\", \"push\"]\n  override_path = true\n",
		m.url()+"/v2/"+m.HostedPrefix)

	for _, name := range []string{m.HostedPrefix, m.HostedAddress()} {
		path := tree.path(name)
		err := l.amend(tree.roots()[0], path, func(file Content) (Content, error) {
			if !file.Exists {
				return Content{hostedHeader + certificateSettings(filepath.Dir(path)) + entry, true}, nil
			}

			urls, _ := hosts(file.Text)
			if e.Hosted && name == m.HostedPrefix && !slices.ContainsFunc(urls, m.isInURL) {
				return file, errors.New("the file does not list the node: remove it, or omit --hosted")
			}
			return file, nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// hostedPodmanFiles adds the node's certificate for hosted images, and a drop-in that lets Podman and CRI-O pull them
// by their names without a port. The drop-in overrides any entry of the operator's that allows plain HTTP for them.
func hostedPodmanFiles(l *changeList, e Engine, m Mirror) error {
	files, err := localFiles().podmanFiles(e)
	if err != nil {
		return err
	}

	certificate, err := l.installCertificate(e, m)
	if err != nil || certificate == "" {
		return err
	}
	address := m.HostedAddress()
	if err := l.addPodmanTrust(e, certificate, address); err != nil {
		return err
	}

	operators := files.allOperators()
	isUsable := func(prefix string) bool {
		own, _ := operators.For(prefix)
		return !own.IsBlocked() && len(own.Mirrors()) == 0 && (!own.Redirects(prefix) || own.Location() == address)
	}

	var entries []registriesconf.Entry
	if isUsable(address) && isUsable(m.HostedPrefix) {
		entries = []registriesconf.Entry{{"location": address}, {"prefix": m.HostedPrefix, "location": address}}
		operators[address] = entries[0]
		delete(operators, m.HostedPrefix) // its "insecure" must not be copied
		entries = append(entries, operators.Exemptions(m.HostedPrefix, files.knownAddresses(e, m.HostedPrefix, m))...)
	} else if e.Hosted {
		return inFile(e.Dir, fmt.Errorf("the registry configuration blocks, redirects or mirrors %s: "+
			"remove that entry, or omit --hosted", m.HostedPrefix))
	}
	return l.setDropIn(e.dropIn(hostedDropIn), hostedHeader, entries)
}

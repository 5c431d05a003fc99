package engineconfig

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/url"
	"path/filepath"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/engine/etchosts"
	"github.com/pullonce/pullonce/internal/support/filestat"
)

// This file points the hosted prefix at the node with a line in /etc/hosts, which all clients on the host share.
//
// Docker trusts every port of a name that resolves to a loopback address, including a web server's. Setup therefore
// adds the line only on request, and removes it if Docker's settings would make it send passwords elsewhere.

const (
	// hostedDir holds hostedNameFile and a copy of the node's certificate that every user can read.
	hostedDir      = "/etc/pullonce"
	hostedNameFile = "hosted.json"

	// HostedCertificateFile is the copy of the node's certificate for clients such as crane and BuildKit.
	HostedCertificateFile = hostedDir + "/" + trustedName

	// resolveTimeout is short, because the DNS server of a site without internet access may never respond.
	resolveTimeout = 3 * time.Second
)

// A hostedName is the content of hostedNameFile. It records which clients the operator has set up for hosted images.
type hostedName struct {
	Prefix  string `json:"prefix"`
	Address string `json:"address"`
	// Clients lists the names of the engines' configuration directories, which Podman and CRI-O share.
	Clients []string `json:"clients"`
	// IsListed indicates that /etc/hosts pointed Prefix at the node when setup or a refresh last read it.
	IsListed bool `json:"listed"`
}

func (e Engine) hostedNamePath() string { return filepath.Join(e.etcPath(hostedDir), hostedNameFile) }

// hostedName reads the file that is beside the engine's directory. A missing file yields the zero value.
func (v surveyor) hostedName(e Engine) (n hostedName, err error) {
	file, err := v.read(e.hostedNamePath())
	if err != nil {
		return n, err
	}
	n, err = parseHostedName(file)
	return n, inFile(e.hostedNamePath(), err)
}

// hostedName returns the record as it will be after the changes in l.
func (l *changeList) hostedName(e Engine) (hostedName, error) {
	if at := slices.IndexFunc(*l, func(c Change) bool { return c.Path == e.hostedNamePath() }); at >= 0 {
		return parseHostedName((*l)[at].After)
	}
	return localFiles().hostedName(e)
}

func parseHostedName(file Content) (n hostedName, err error) {
	if !file.Exists {
		return n, nil
	}
	err = json.Unmarshal([]byte(file.Text), &n)
	return n, cmp.Or(err, n.mirror().Validate())
}

func (n hostedName) mirror() Mirror { return Mirror{Address: n.Address, HostedPrefix: n.Prefix} }

func (n hostedName) lists(e Engine) bool { return slices.Contains(n.Clients, filepath.Base(e.Dir)) }

// needsLine reports whether any client, apart from the given ones, resolves the prefix. containerd finds the node
// through hosts.toml.
func (n hostedName) needsLine(except ...string) bool {
	return slices.ContainsFunc(n.Clients, func(client string) bool {
		return client != "containerd" && !slices.Contains(except, client)
	})
}

func (n hostedName) line() string {
	host, _, _ := net.SplitHostPort(n.Address)
	return host + " " + n.Prefix + " # added by p2pctl setup --hosted"
}

// isListedIn reports whether the text of /etc/hosts points the prefix at the node.
func (n hostedName) isListedIn(text string) bool {
	return slices.ContainsFunc(etchosts.Addresses(text, n.Prefix), n.mirror().hasIP)
}

// hasIP reports whether the node listens on an IP address.
func (m Mirror) hasIP(ip string) bool { return m.isAt(net.JoinHostPort(ip, m.port())) }

// hostsAddresses returns the addresses that /etc/hosts lists for name.
func (e Engine) hostsAddresses(name string) []string {
	file, _ := read(e.etcPath(etchosts.Path)) // an unreadable file lists nothing
	return etchosts.Addresses(file.Text, name)
}

// operatorsAddresses returns the addresses that /etc/hosts lists for the hosted prefix, except in setup's line.
func (e Engine) operatorsAddresses(m Mirror) []string {
	name, _ := localFiles().hostedName(e) // Plan reports an invalid file
	file, _ := read(e.etcPath(etchosts.Path))
	return etchosts.Addresses(etchosts.Without(file.Text, name.line()), m.HostedPrefix)
}

// checkName returns an error if the hosted prefix cannot safely point at the node.
func (e Engine) checkName(ctx context.Context, m Mirror) error {
	if own := e.operatorsAddresses(m); len(own) > 0 && len(slices.DeleteFunc(own, m.hasIP)) == 0 {
		return nil // setup adds no line
	}

	var active []proxySettings // may come from a flag, or from a dockerd that runs without systemd
	if e.queryDocker != nil {
		info, err := e.queryDocker(ctx, e)
		if err != nil {
			return err
		}
		active = append(active, proxySettings{HTTP: info.HTTPProxy, HTTPS: info.HTTPSProxy, NoProxy: info.NoProxy})
	}

	path := e.etcPath(etchosts.Path)
	if err := e.checkDockerWithLine(ctx, m, active...); err != nil || len(e.hostsAddresses(m.HostedPrefix)) > 0 {
		return err
	}
	if isReadOnly(path) || !filestat.Exists(path) {
		return fmt.Errorf("%s is read-only or missing: make it point %s at the node's address", path, m.HostedPrefix)
	}

	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	// The final dot disables the search domains, which may have wildcard records.
	addresses, _ := net.DefaultResolver.LookupHost(ctx, m.HostedPrefix+".")
	if others := slices.DeleteFunc(addresses, m.hasIP); len(others) > 0 {
		return fmt.Errorf("DNS resolves %s to %s: if this host does not need that address, add the name to %s "+
			"with the node's address, and repeat this command", m.HostedPrefix, others[0], path)
	}
	return nil
}

// checkDockerWithLine returns an error if setup's line in /etc/hosts, even if it is for another engine, would make
// Docker send passwords to anything other than the node. It does not query dockerd, which docker.socket would start.
func (e Engine) checkDockerWithLine(ctx context.Context, m Mirror, proxies ...proxySettings) error {
	if others := slices.DeleteFunc(e.operatorsAddresses(m), m.hasIP); len(others) > 0 {
		return fmt.Errorf("%s points %s at %s", e.etcPath(etchosts.Path), m.HostedPrefix, others[0])
	}

	docker := Engine{Dir: e.etcPath("/etc/docker")}
	if e.hasRegistryProxy() {
		return fmt.Errorf("with the registry proxy, Docker would send the password for %s to this host's port 80 "+
			"after a failed login: if that port is safe, add the name to %s yourself", m.HostedPrefix, etchosts.Path)
	}
	for _, port := range []string{"", "[:_]*"} {
		certificates, _ := filepath.Glob(filepath.Join(dockerHostsDir(docker), m.HostedPrefix+port, "*.crt"))
		if others := slices.DeleteFunc(certificates, isCertificateCopy); len(others) > 0 {
			return fmt.Errorf("%s would have no effect, because Docker does not verify loopback addresses", others[0])
		}
	}

	configured, _, _ := docker.takeProxySettings(ctx) // fails without systemd
	if !IsInstalled("docker") {
		configured = proxySettings{} // systemd's default environment applies even to a unit that does not exist
	}
	for _, p := range append(proxies, configured) {
		config := p.config()
		for _, scheme := range []string{"http", "https"} {
			if proxy, _ := config.ProxyFunc()(&url.URL{Scheme: scheme, Host: m.HostedAddress()}); proxy != nil {
				return fmt.Errorf("a proxy would receive Docker's requests: add %s to Docker's NO_PROXY, "+
					"and restart Docker", m.HostedPrefix)
			}
		}
	}
	return nil
}

// addToName adds the changes that record the engine as a client of the name, and that give the name its line and its
// certificate. Only e.Hosted restores a missing line.
func (l *changeList) addToName(ctx context.Context, e Engine, m Mirror, old hostedName) error {
	next := hostedName{Prefix: m.HostedPrefix, Address: m.Address, Clients: slices.Clone(old.Clients)}
	if !old.lists(e) {
		next.Clients = append(next.Clients, filepath.Base(e.Dir))
	}

	if e.ResolvesHostedPrefix() {
		certificate, err := l.installCertificate(e, m)
		if err == nil {
			err = l.set("", e.etcPath(HostedCertificateFile), Content{certificate, certificate != ""})
		}
		if err != nil {
			return err
		}
	}
	return l.setName(e, old, next, func(hasLine bool) bool {
		isRequested := e.Hosted && e.ResolvesHostedPrefix()
		return (isRequested || hasLine) && e.checkDockerWithLine(ctx, m) == nil
	})
}

// removeFromName reverts addToName. The line and the certificate remain while another client needs them.
func (l *changeList) removeFromName(e Engine, old hostedName) error {
	next := old
	client := filepath.Base(e.Dir)
	next.Clients = slices.DeleteFunc(slices.Clone(old.Clients), func(c string) bool { return c == client })

	if !next.needsLine() {
		if err := l.set("", e.etcPath(HostedCertificateFile), Content{}); err != nil {
			return err
		}
	}
	return l.setName(e, old, next, func(hasLine bool) bool { return hasLine })
}

// setName adds the changes that replace the record old with next, and that update /etc/hosts. wantsLine decides whether
// the file should have setup's line, given whether it has that line now. The operator's own line makes it unnecessary.
func (l *changeList) setName(e Engine, old, next hostedName, wantsLine func(hasLine bool) bool) error {
	path := e.etcPath(etchosts.Path)
	err := l.amend("", path, func(file Content) (Content, error) {
		rest := etchosts.Without(file.Text, old.line())
		isWanted := next.needsLine() && !next.isListedIn(rest) && wantsLine(rest != file.Text)

		switch {
		case isReadOnly(path) || !file.Exists:
		case isWanted && old.line() == next.line():
			file.Text = etchosts.With(file.Text, next.line())
		case isWanted:
			file.Text = etchosts.With(rest, next.line())
		default:
			file.Text = rest
		}

		next.IsListed = next.isListedIn(file.Text)
		return file, nil
	})
	if err != nil {
		return err
	}

	if len(next.Clients) == 0 {
		return l.set("", e.hostedNamePath(), Content{})
	}
	raw, err := json.MarshalIndent(next, "", "  ")
	return errors.Join(err, l.set("", e.hostedNamePath(), Content{string(raw) + "\n", true}))
}

// LosesNameWithProxy reports whether a client other than Docker depends on setup's line in /etc/hosts, which the
// registry proxy makes unsafe.
func (e Engine) LosesNameWithProxy(m Mirror) bool {
	name, _ := localFiles().hostedName(e) // Plan reports an invalid file
	return name.needsLine("docker") && len(e.hostsAddresses(m.HostedPrefix)) > len(e.operatorsAddresses(m))
}

// RefreshName removes setup's line from /etc/hosts if it has become unsafe, and returns the changes that it made.
//
// If isBooting is set, it also restores a line that was lost since the last shutdown, as happens with cloud-init. A
// line that was removed while the host was running stays removed. The caller must hold the lock; see TryLock.
func (e Engine) RefreshName(ctx context.Context, isBooting bool) ([]Change, error) {
	name, err := localFiles().hostedName(e)
	if err != nil || !name.needsLine() {
		return nil, err
	}

	var changes changeList
	err = changes.setName(e, name, name, func(hasLine bool) bool {
		isLost := isBooting && name.IsListed
		return (hasLine || isLost) && e.checkDockerWithLine(ctx, name.mirror()) == nil
	})
	if err != nil {
		return nil, err
	}
	return writeAll(changes)
}

package config

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/internal/support/hostnet"
	"github.com/pullonce/pullonce/internal/support/textfile"
	"github.com/pullonce/pullonce/node"
)

const (
	maxSocketPath = 107 // kernel limit, in bytes
	minAdminToken = 16  // in bytes; a shorter token could be guessed
)

// check validates the configuration as a whole. It records problems for conflicting keys, missing keys and unusable
// files. It must be called after l.derive.
func (l *loader) check() {
	l.checkPaths()
	l.checkTrust()
	l.checkTLS()
	l.checkEngineAddress()
	l.checkListeners()
	l.checkUpstreams()
	l.checkHosted()
	l.checkHostedRules()
}

// reportf records a problem with the key at path, unless the key already has a parse error.
func (l *loader) reportf(path, format string, args ...any) {
	if !l.invalid[path] {
		l.report(path, fmt.Sprintf(format, args...))
	}
}

type setting struct{ path, value string }

func checkReadable(path string) error {
	if path == "" {
		return errors.New("must not be empty")
	}
	_, err := textfile.Read(path)
	return err
}

func (l *loader) checkPaths() {
	n := l.settings.Node
	if strings.TrimSpace(n.DataDir) == "" {
		l.reportf("data_dir", "must not be empty")
	}
	if len(n.AdminSocket) > maxSocketPath {
		l.reportf("admin.socket", "%s is %d bytes long: the limit for a socket path is %d",
			n.AdminSocket, len(n.AdminSocket), maxSocketPath)
	}

	if n.AdminTokenFile == "" {
		return
	}
	if raw, err := textfile.Read(n.AdminTokenFile); err != nil {
		l.reportf("admin.token_file", "%v", err)
	} else if len(bytes.TrimSpace(raw)) < minAdminToken {
		l.reportf("admin.token_file",
			"the token in %s is so short that it could be guessed: use at least %d characters",
			n.AdminTokenFile, minAdminToken)
	}
}

// checkTrust validates trust.token and trust.token_file, which are mutually exclusive.
func (l *loader) checkTrust() {
	t := l.settings.Node.Trust
	if token.Resembles(t.TokenFile) {
		l.reportf("trust.token_file", "expected a file path, not a token: save the token to a file and use its path")
	}
	if t.Token != "" && t.TokenFile != "" {
		l.reportf("trust.token_file", "trust.token is also set: use only one of them")
	}
	if _, err := token.Parse(t.Token); t.Token != "" && err != nil {
		l.reportf("trust.token", "%v", err)
	}
}

// checkTLS validates the registry.tls settings. Only the "files" mode takes a certificate and key. If the registry
// listens on a non-loopback address, the user must choose a mode explicitly.
func (l *loader) checkTLS() {
	n := l.settings.Node
	t := n.RegistryTLS
	for _, s := range []setting{{"registry.tls.cert_file", t.CertFile}, {"registry.tls.key_file", t.KeyFile}} {
		switch {
		case t.Mode == node.TLSFiles && s.value == "":
			l.reportf(s.path, "is required when registry.tls.mode is set to `files`")
		case t.Mode != node.TLSFiles && s.value != "":
			l.reportf(s.path, "requires registry.tls.mode to be `files`, but the mode is `%s`", t.Mode)
		}
	}

	if t.Mode == node.TLSFiles && t.CertFile != "" && t.KeyFile != "" {
		if _, err := textfile.KeyPair(t.CertFile, t.KeyFile); err != nil {
			l.reportf("registry.tls.cert_file", "%v", err)
		}
	}

	if t.Mode != "" || l.invalid["registry.tls.mode"] {
		return
	}

	for _, text := range n.Registry.Listen {
		if a, err := netip.ParseAddrPort(text); err == nil && !a.Addr().Unmap().IsLoopback() {
			l.reportf("registry.listen",
				"%s is not a loopback address, so other hosts could read and modify unencrypted traffic: "+
					"set registry.tls.cert_file and registry.tls.key_file, "+
					"or set `registry.tls.mode: farm`; on a trusted network, you can set `registry.tls.mode: "+
					"off` instead", text)
		}
	}
}

// checkEngineAddress verifies that the first address in registry.listen serves plain HTTP on loopback. Local engines
// use that address. If they cannot, they silently pull from the upstream, which bypasses pins and blocks.
func (l *loader) checkEngineAddress() {
	n := l.settings.Node
	if len(n.Registry.Listen) == 0 {
		return
	}
	first, err := netip.ParseAddrPort(n.Registry.Listen[0])
	if err != nil {
		return
	}

	ip := first.Addr().Unmap()
	isLocal := ip.IsLoopback() || ip.IsUnspecified()
	hasTLS := n.RegistryTLS.Mode != node.TLSOff // without a mode, checkTLS advises enabling TLS
	hasWildcard := slices.ContainsFunc(n.Registry.Listen, func(text string) bool {
		a, err := netip.ParseAddrPort(text)
		return err == nil && a.Addr().Unmap().IsUnspecified() && a.Port() == first.Port()
	})
	usesTLS := hasTLS && hasWildcard // a wildcard's TLS also applies to the loopback addresses on its port

	if !isLocal || usesTLS {
		l.reportf("registry.listen", "the first address must serve plain HTTP on loopback for this host's container "+
			`engines, but %s does not: use a list such as ["127.0.0.1:5000", "0.0.0.0:5443"]`, first)
	}
}

// checkListeners verifies that registry.listen is not empty and that no two listeners conflict. Port 0 never conflicts.
func (l *loader) checkListeners() {
	n := l.settings.Node
	if len(n.Registry.Listen) == 0 {
		l.reportf("registry.listen", "is empty: specify at least one address")
	}

	listeners := []setting{
		{"peer.listen", n.PeerListen},
		{"gossip.listen", n.Gossip.Listen},
		{"admin.listen", n.AdminListen},
		{"metrics.listen", n.MetricsListen},
	}
	for _, address := range slices.Backward(n.Registry.Listen) {
		listeners = slices.Insert(listeners, 0, setting{"registry.listen", address})
	}
	listeners = append(listeners, setting{"registry.container_port", fmt.Sprint("[::]:", n.Registry.ContainerPort)})

	for i, later := range listeners {
		for _, earlier := range listeners[:i] {
			a, err := netip.ParseAddrPort(earlier.value)
			b, err2 := netip.ParseAddrPort(later.value)
			if err != nil || err2 != nil || a.Port() == 0 || !overlap(a, b) {
				continue
			}

			if l.isSet(earlier.path) && !l.isSet(later.path) { // report the key that the user has set
				l.reportf(earlier.path, "%s conflicts with %s (%s, by default)", a, later.path, b)
			} else {
				l.reportf(later.path, "%s conflicts with %s (%s)", b, earlier.path, a)
			}
		}
	}
}

// overlap reports whether listeners on a and b would conflict.
func overlap(a, b netip.AddrPort) bool { return hostnet.Covers(a, b) || hostnet.Covers(b, a) }

// checkUpstreams validates each upstream's credentials and TLS files, and verifies that the default upstream exists.
func (l *loader) checkUpstreams() {
	n := l.settings.Node
	upstreams := l.settings.upstreams

	defaultUpstream := n.Registry.Names.Default
	if upstreams[defaultUpstream] == nil {
		l.reportf("default_upstream", "%s is not a configured upstream: add it to the `upstreams` section",
			defaultUpstream)
	}

	for _, name := range slices.Sorted(maps.Keys(upstreams)) {
		u := upstreams[name]
		prefix := "upstreams." + name + "."

		for _, match := range u.Shared {
			l.checkOmitsRegistry(prefix+"shared", name, match)
		}
		for _, c := range u.credentials {
			l.checkOmitsRegistry(prefix+"credentials", name, c.match)
		}

		if u.username != "" && u.passwordFile == "" {
			l.reportf(prefix+"username", "password_file is required when username is set")
		}
		if u.passwordFile != "" {
			if u.username == "" {
				l.reportf(prefix+"password_file", "username is required when password_file is set")
			}
			if err := checkReadable(u.passwordFile); err != nil {
				l.reportf(prefix+"password_file", "%v", err)
			}
		}

		if cert, key := u.Client.CertFile, u.Client.KeyFile; cert == "" && key != "" {
			l.reportf(prefix+"key_file", "cert_file is required when key_file is set")
		} else if cert != "" && key == "" {
			l.reportf(prefix+"cert_file", "key_file is required when cert_file is set")
		} else if _, err := textfile.KeyPair(cert, key); cert != "" && err != nil {
			l.reportf(prefix+"cert_file", "%v", err)
		}

		if u.Client.CAFile == "" {
			continue
		}
		if raw, err := textfile.Read(u.Client.CAFile); err != nil {
			l.reportf(prefix+"ca_file", "%v", err)
		} else if !x509.NewCertPool().AppendCertsFromPEM(raw) {
			l.reportf(prefix+"ca_file", "%s contains no PEM-encoded certificates", u.Client.CAFile)
		}
	}
}

// checkHosted verifies that hosted.prefix does not shadow Docker Hub or an upstream, and that hosted.min_copies does
// not exceed hosted.copies.
func (l *loader) checkHosted() {
	n := l.settings.Node
	switch prefix := n.Hosted.Prefix; {
	case oci.CanonicalUpstream(prefix) == oci.DockerHub:
		l.reportf("hosted.prefix",
			"%s belongs to Docker Hub: choose another prefix to avoid shadowing its images",
			prefix)
	case l.settings.upstreams[prefix] != nil:
		l.reportf("hosted.prefix", "%s is an upstream: choose another prefix to avoid shadowing its images",
			prefix)
	}

	if c := n.Replicas; c.MinCopies > c.Copies && !l.invalid["hosted.copies"] {
		l.reportf("hosted.min_copies",
			"%d is too large: must not exceed hosted.copies, which is %d", c.MinCopies, c.Copies)
	}
}

// checkOmitsRegistry rejects a pattern that begins with the registry's name or address, which is not part of the path.
// A name without a dot or port is allowed, because it may also be the first element of a path.
func (l *loader) checkOmitsRegistry(key, registry string, match auth.Pattern) {
	first, rest, _ := strings.Cut(match.String(), "/")
	host, _, _ := strings.Cut(registry, ":")
	isName := first == registry || oci.CanonicalUpstream(first) == host

	switch {
	case isName && strings.ContainsAny(first, ".:"):
		l.reportf(key, "the pattern %s matches nothing: omit the registry's name, as in %q", match, cmp.Or(rest, "*"))
	case strings.Contains(first, ":"):
		l.reportf(key, "the pattern %s matches nothing: omit the registry's address", match)
	}
}

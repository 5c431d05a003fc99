package node

import (
	"cmp"
	"net"
	"os"
	"slices"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/engine/engineconfig"
	"github.com/pullonce/pullonce/internal/oci"
)

// surveyEngines reads the files of this host's container engines. It omits the upstreams that need no engine settings,
// because clients pull their images from the node's own address. However, a registry with an existing mirror looks like
// an alias, so the aliases in required are surveyed too.
func (n *Node) surveyEngines(required ...string) engineconfig.Survey {
	host, port, _ := net.SplitHostPort(n.cfg.Rollout.Registry)
	if !net.ParseIP(host).IsLoopback() {
		host = "127.0.0.1"
	}

	m := engineconfig.Mirror{Address: net.JoinHostPort(host, port), HostedPrefix: n.cfg.Hosted.Prefix}
	m.LacksTLS = !n.canServeLoopbackTLS()
	aliases := n.upstreamAliases()
	for _, name := range n.cfg.Registry.Names.Upstreams {
		isOmittedAlias := aliases[name] != "" && !slices.Contains(required, name)
		if !isOmittedAlias && name != oci.OllamaRegistry {
			m.Upstreams = append(m.Upstreams, name)
		}
	}

	switch {
	case n.cfg.HostsDir != "":
		return engineconfig.SurveyPod(os.DirFS(n.cfg.HostsDir), m)
	case n.cfg.HostFiles != nil:
		return engineconfig.SurveyHost(n.cfg.HostFiles, m)
	}
	return engineconfig.Survey{}
}

func (n *Node) canServeLoopbackTLS() bool {
	if n.cfg.HostFiles == nil { // the node serves the certificate even if it does not run under systemd
		return engineconfig.CanReadCertificate(os.DirFS("/"))
	}
	return engineconfig.CanReadCertificate(n.cfg.HostFiles)
}

// addSurvey fills in the fields of s that describe the engines' files.
func (n *Node) addSurvey(s *adminapi.NodeStatus) {
	survey := n.surveyEngines()
	s.Addresses.LoopbackTLS = n.canServeLoopbackTLS()
	s.Coverage = survey.Engines
	s.ProxyProblem = survey.ProxyProblem
	s.OverrideProblem = survey.OverrideProblem
	s.SetupProblem = cmp.Or(survey.SetupProblem, survey.PinProblem(n.pinnedRepositories()))
	s.SetupNotice = cmp.Or(survey.SetupNotice, n.plainLogins.notice(n.cfg.Hosted.Prefix))
	s.CertificateProblem = n.certificateProblem()

	isServerPod := n.cfg.InPod && n.server
	s.SeesNoEngine = len(survey.Engines) == 0 && !isServerPod && !n.cfg.InDemo

	// The chart configures every registry. Elsewhere, only the registries that the operator added are expected to work.
	s.BypassedRegistries = survey.Bypassed()
	if n.cfg.HostsDir == "" {
		s.BypassedRegistries = slices.DeleteFunc(s.BypassedRegistries, func(name string) bool {
			return name == oci.DockerHub || n.cfg.Mirror.Upstreams[name].Builtin
		})
	}
}

// lacksEngine reports whether this node is known to have no container engine to serve. A node that cannot see its host
// does not know. Requests are no evidence, because any client can send them, and a restart forgets them.
func (n *Node) lacksEngine() bool {
	if n.cfg.InPod {
		return n.server // the agent's pod serves the host's engine
	}
	return n.cfg.HostFiles != nil && !engineconfig.HasEngine(n.cfg.HostFiles)
}

// lacksMirror reports whether this node is missing from the container engine's mirror configuration. The node does not
// repair the configuration, because whatever overwrote it would do so again.
func (n *Node) lacksMirror() bool {
	var pinned []string
	for _, repo := range n.pinnedRepositories() {
		pinned = append(pinned, repo.Upstream)
	}

	survey := n.surveyEngines(pinned...)
	if survey.HasLostMirror(pinned) {
		return true
	}

	const trustedFor = 24 * time.Hour // a request this recent shows that an engine uses the mirror
	return survey.IsUnconfigured() && time.Since(n.pulls.LastRequest()) > trustedFor
}

func (n *Node) pinnedRepositories() (repos []oci.Repository) {
	for _, pin := range n.pins.KnownPins() {
		repos = append(repos, pin.Name.Repository)
	}
	return repos
}

// certificateProblem describes a certificate that no longer matches the engine's hosts.toml files, or returns "".
func (n *Node) certificateProblem() string {
	_, port, _ := net.SplitHostPort(n.cfg.Rollout.Registry)
	switch {
	case n.cfg.HostsDir != "":
		return engineconfig.CertificateProblemInPod(os.DirFS(n.cfg.HostsDir), n.cfg.HostsDir, port)
	case n.cfg.HostFiles != nil:
		return engineconfig.CertificateProblem(n.cfg.HostFiles, port)
	}
	return ""
}

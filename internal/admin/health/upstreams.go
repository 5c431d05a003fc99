package health

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// An upstreamReport aggregates all members' statistics for one upstream.
type upstreamReport struct {
	members, connected, serversFailed, serversConnected int

	failed       []string               // IDs of the members whose requests fail
	worst        adminapi.UpstreamStats // statistics of one failing member
	isRepeated   bool
	loginProblem string
}

func (r *upstreamReport) add(n *adminapi.NodeStatus, stats adminapi.UpstreamStats) {
	server := 0
	if n.Trust.Server {
		server = 1
	}

	r.members++
	r.loginProblem = cmp.Or(r.loginProblem, stats.LoginProblem)

	switch {
	case stats.Problem != "":
		if r.worst.Problem == "" || (isHostSpecific(r.worst) && !isHostSpecific(stats)) {
			r.worst = stats
		}
		r.isRepeated = r.isRepeated || stats.Repeated || len(r.failed) > 0
		r.failed = append(r.failed, n.ID)
		r.serversFailed += server
	case stats.Requests > 0: // reachability is unknown until the first request
		r.connected++
		r.serversConnected += server
	}
}

func isHostSpecific(stats adminapi.UpstreamStats) bool {
	switch stats.Cause {
	case adminapi.CauseConnection, adminapi.CauseCertificate, adminapi.CauseAddress:
		return true
	}
	return false
}

// degrades reports whether the upstream's failures should mark the farm as degraded, which is the case if they recur
// and affect pulls. Host-specific failures do not normally affect pulls, because other members can download on behalf
// of the failing hosts. The exceptions are when the upstream rejects several hosts, and when no server can reach it to
// resolve tags.
func (r *upstreamReport) degrades() bool {
	noServerConnected := r.serversFailed > 0 && r.serversConnected == 0
	deniesMany := r.worst.Cause == adminapi.CauseAddress && len(r.failed) > 1
	hasNoFallback := !isHostSpecific(r.worst) || r.connected == 0 || noServerConnected || deniesMany
	return hasNoFallback && r.isRepeated
}

const credentialsAdvice = "correct the credentials in p2pd.yaml or in the password file"

// upstreamAdvice overrides the default advice for causes other than connection failures.
var upstreamAdvice = map[string]string{
	adminapi.CauseAddress: "find out why the upstream or a proxy rejects that host's IP address, " +
		"or set `egress: no` on that host",
	adminapi.CauseOutage: "check the upstream's status page; the farm continues to serve cached public images, " +
		"but pulls of private images may fail",
	adminapi.CauseCertificate: "if the certificate is valid, " +
		"add its CA to the registry's ca_file or to the host's trust store; " +
		"a restart is required only if the ca_file path changes",
	adminapi.CauseRateLimit: "add credentials for the upstream to p2pd.yaml and restart p2pd, " +
		"or look up the image's digest with `p2pctl image ls` " +
		"and pin the tag with `p2pctl pin --digest DIGEST IMAGE`",
}

// checkUpstreams adds a warning or a notice for each upstream whose requests fail on some members.
func (s *assessment) checkUpstreams() {
	reports := map[string]*upstreamReport{}
	for n := range s.statuses() {
		for name, stats := range n.Upstream.Upstreams {
			reports[name] = cmp.Or(reports[name], &upstreamReport{})
			reports[name].add(n, stats)
		}
	}

	advise := func(advice string) { s.Warnings[len(s.Warnings)-1].Advice = advice }
	for _, name := range slices.Sorted(maps.Keys(reports)) {
		r := reports[name]
		if r.loginProblem != "" {
			s.warn(adminapi.WarnUpstream, "", name+": "+r.loginProblem)
			advise(credentialsAdvice)
		}
		if len(r.failed) == 0 {
			continue
		}

		where := fmt.Sprintf("%d of %d members", len(r.failed), r.members)
		if isHostSpecific(r.worst) && len(r.failed) < r.members {
			where += " (" + summarizeHosts(r.failed) + ")"
		}

		add := s.notify
		if r.degrades() {
			add = s.warn
		}
		add(adminapi.WarnUpstream, "", fmt.Sprintf("%s fails on %s: %s", name, where, r.worst.Problem))
		advise(upstreamAdvice[r.worst.Cause])
	}
}

// checkHostsWithoutEgress recommends "egress: no" for hosts that have never reached an upstream, even though other
// hosts can. Without that setting, these hosts keep trying to connect, which delays their pulls by a few seconds.
func (s *assessment) checkHostsWithoutEgress() {
	reached := map[string]bool{}
	for n := range s.statuses() {
		for name, stats := range n.Upstream.Upstreams {
			reached[name] = reached[name] || (stats.Responses > 0 && stats.Problem == "")
		}
	}

	var hosts []string
	for n := range s.statuses() {
		reachesAny, othersConnect := false, false
		for name, stats := range n.Upstream.Upstreams {
			reachesAny = reachesAny || stats.Responses > 0
			othersConnect = othersConnect || (stats.Cause == adminapi.CauseConnection && reached[name])
		}
		if othersConnect && !reachesAny && !n.Upstream.NoEgress {
			hosts = append(hosts, n.ID)
		}
	}

	if len(hosts) > 0 {
		s.notify(adminapi.WarnUpstream, "",
			"no upstream can be reached from "+summarizeHosts(hosts)+
				": if that is intended, set `egress: no` on the affected hosts")
	}
}

// summarizeHosts formats hosts as a single name, or as a count with one example.
func summarizeHosts(hosts []string) string {
	if len(hosts) == 1 {
		return hosts[0]
	}
	return fmt.Sprintf("%d hosts such as %s", len(hosts), hosts[0])
}

// maxDifferences limits the number of warnings about upstreams that are configured on only some members.
const maxDifferences = 5

const builtinAdvice = "use the same builtin_upstreams setting and the same release on all hosts"

// checkUpstreamNames warns about each upstream that only some members mirror. It compares only names, because hosts may
// need different credentials, proxies and URLs. Differences in the built-in upstreams are only a notice, because they
// can occur during an upgrade.
func (s *assessment) checkUpstreamNames() {
	var configured, builtin []string
	mirrored := map[string][]string{} // by member ID
	for n := range s.statuses() {
		isBuiltin := func(name string) bool { return slices.Contains(n.Upstream.Builtin, name) }
		own := slices.DeleteFunc(slices.Collect(maps.Keys(n.Upstream.Upstreams)), isBuiltin)
		configured = append(configured, own...)
		builtin = append(builtin, n.Upstream.Builtin...)
		if names := slices.Concat(own, n.Upstream.Builtin); len(names) > 0 {
			mirrored[n.ID] = names
		}
	}

	for _, text := range missingUpstreams(configured, mirrored) {
		s.warn(adminapi.WarnUpstreamMismatch, "", "the `upstreams` setting differs between members: "+text)
	}
	if texts := missingUpstreams(builtin, mirrored); len(texts) > 0 {
		s.notify(adminapi.WarnUpstreamMismatch, "", "builtin_upstreams differs between members: "+texts[0])
		s.Warnings[len(s.Warnings)-1].Advice = builtinAdvice
	}
}

// missingUpstreams returns a message for each of the named upstreams that some members do not mirror, up to
// maxDifferences messages. The map lists each member's upstreams by member ID.
func missingUpstreams(names []string, mirrored map[string][]string) (texts []string) {
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		var lacking []string
		for id, own := range mirrored {
			if !slices.Contains(own, name) {
				lacking = append(lacking, id)
			}
		}

		if len(lacking) > 0 {
			texts = append(texts, fmt.Sprintf("%s is missing on %d of %d members, such as %s",
				name, len(lacking), len(mirrored), slices.Min(lacking)))
		}
		if len(texts) == maxDifferences {
			break
		}
	}
	return texts
}

// checkUnmirrored adds a notice that lists the registries that clients have requested but the farm does not mirror. The
// notice deliberately does not suggest a configuration for mirroring them. Any container can put a malicious registry
// on this list by requesting it, and the farm would trust that registry if it became an upstream.
func (s *assessment) checkUnmirrored() {
	var names []string
	for n := range s.statuses() {
		names = append(names, n.Upstream.Unmirrored...)
	}
	if len(names) == 0 {
		return
	}

	slices.Sort(names)
	s.notify(adminapi.WarnUnmirrored, "",
		"clients have requested registries that are not mirrored: "+strings.Join(slices.Compact(names), ", "))
}

const bypassedPinAdvice = "find the image with `p2pctl pulls --node HOST`, " +
	"and check the engine's credentials and log; " +
	"Docker needs `p2pctl setup docker --proxy`, and Podman needs upstreams.NAME.shared"

// checkBypassedPins adds one warning for the hosts whose engines did not authenticate for a pinned tag. An engine then
// pulls from the upstream, which ignores the pin.
func (s *assessment) checkBypassedPins() {
	var hosts []string
	for n := range s.statuses() {
		if n.Upstream.BypassedPins > 0 {
			hosts = append(hosts, n.ID)
		}
	}
	if len(hosts) == 0 {
		return
	}

	s.warn(adminapi.WarnPrivate, "", "an engine on "+summarizeHosts(hosts)+
		" requested a pinned private image without valid credentials, and may have pulled the unpinned version")
	s.Warnings[len(s.Warnings)-1].Advice = bypassedPinAdvice
}

// checkDeniedPulls adds one notice about private image pulls that were rejected for lack of credentials. This does not
// degrade the farm, because any client can trigger the notice.
func (s *assessment) checkDeniedPulls() {
	pulls := 0
	hosts := []string{}
	for n := range s.statuses() {
		if n.Upstream.DeniedPrivatePulls > 0 {
			pulls += n.Upstream.DeniedPrivatePulls
			hosts = append(hosts, n.ID)
		}
	}
	if len(hosts) == 0 {
		return
	}

	text := fmt.Sprintf("private images bypass the farm: %s on %s had no valid credentials",
		english.Plural(pulls, "pull", "pulls"), summarizeHosts(hosts))
	if len(s.DeniedPrivateRepositories) > 0 {
		text += " (" + strings.Join(s.DeniedPrivateRepositories, ", ") + ")"
	}
	s.notify(adminapi.WarnPrivate, "", text)
}

// checkEgress warns if no responding server has access to the upstreams, because hosts without their own access then
// cannot pull new images. If no agent has access either, the farm may be intended for hosted images only, so the
// warning is downgraded to a notice.
func (s *assessment) checkEgress() {
	servers := 0
	agentHasEgress := false
	for _, m := range s.Members {
		switch {
		case m.Node == nil:
		case m.Server && !m.Node.Upstream.NoEgress:
			return
		case m.Server:
			servers++
		case !m.Node.Upstream.NoEgress:
			agentHasEgress = true
		}
	}
	if servers == 0 {
		return
	}

	report := s.notify
	if agentHasEgress {
		report = s.warn
	}
	report(adminapi.WarnUpstream, "",
		"no server has access to the upstreams, "+
			"so hosts that have no upstream access of their own cannot pull new images")
}

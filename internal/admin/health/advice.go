package health

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// A warningKind pairs a kind of warning with its default advice. The advice is the first step in the corresponding
// section of docs/runbook.md.
type warningKind struct{ name, advice string }

const unreachableAdvice = "check the output of `systemctl status p2pd` on that host, and " + member.FirewallAdvice

const mismatchAdvice = "list the same registries on all hosts: if you trust the registry, add it where it is missing " +
	"with `p2pctl setup --registry REGISTRY`, followed by the host's engine, such as `containerd` or `docker --proxy`"

const privateAdvice = "for Docker, run `p2pctl setup docker --proxy` and log in; " +
	"for other engines, add the repositories to upstreams.NAME.shared"

// oversizedPushAdvice is added to the advice for a server's full disk. The layers of a failed push look like a push in
// progress, and each retry restarts their grace period.
const oversizedPushAdvice = "; if a push filled the disk, stop retrying it, wait for hosted.gc_grace, " +
	"and run `p2pctl image prune`"

// warningKinds lists all kinds of warnings in order of decreasing urgency. Root causes are listed before their
// symptoms.
var warningKinds = [...]warningKind{
	{
		adminapi.WarnJoin,
		"check this host's token, make sure that a host listed in the 'join' setting is running, and " +
			member.FirewallAdvice,
	},
	{
		adminapi.WarnCatalogLost,
		"run `p2pctl catalog restore [FILE]` or `p2pctl restore DIR` on a server, " +
			"or start empty with `p2pctl catalog restore --empty`",
	},
	{adminapi.WarnCatalogReplica, "do not delete that server's data, and do not stop any other server"},
	{adminapi.WarnVersion, "upgrade the older hosts, one minor version at a time"},
	{adminapi.WarnQuorum, "start p2pd on these servers, or check the network between them and this host; " +
		"`p2pctl catalog` also lists drained voters, which can restore the quorum too"},
	{adminapi.WarnNetwork, "check this host's own network first, and " + member.FirewallAdvice},
	{adminapi.WarnServers, "start a server"},
	{adminapi.WarnUnreachable, unreachableAdvice},
	{adminapi.WarnBlocked, "replace the containers that use the blocked image, and remove the image"},
	{adminapi.WarnDisk, "free disk space on that host, or lower cache.min_free and restart p2pd"},
	{adminapi.WarnAlarm, "read `journalctl -u p2pd` on that host"},
	{adminapi.WarnCatalog, "run `p2pctl catalog`"},
	{
		adminapi.WarnCopies,
		"start or replace any missing servers, and do not shut down any server until replication is complete",
	},
	{adminapi.WarnRetention, "if the rule is wrong, correct it and run `p2pctl image restore IMAGE` on a server"},
	{adminapi.WarnUpstream, "check the internet connection, the proxy and the upstream's status page"},
	{adminapi.WarnClock, "run `timedatectl` on that host"},
	{adminapi.WarnCache, "raise cache.max_size on that host"},
	{adminapi.WarnQuota, "configure credentials for the upstream, or wait for the quota to reset"},
	{adminapi.WarnUpstreamMismatch, mismatchAdvice},
	{
		adminapi.WarnUnmirrored,
		"mirror only registries that you trust, because an upstream registry can read private layers; " +
			"any container can trigger this notice, so it does not mean that the registry is safe",
	},
	{adminapi.WarnPrivate, privateAdvice},
	{adminapi.WarnEngine, "run `p2pctl doctor` on that host"},
	{adminapi.WarnTag, "pull the tag on that host to get the pinned image"},
	{adminapi.WarnOutdated, "replace the outdated containers"},
	{adminapi.WarnImageSpace, "raise hosted.max_size or cache.max_size on that server"},
	{adminapi.WarnPin, "pin the tag again without --ttl, or check that the upstream tag points to the right digest"},
	{adminapi.WarnTrust, "see `p2pctl node ls`"},
	{adminapi.WarnRotation, "give each host its new token, and then run `p2pctl token finish` on a server"},
	{adminapi.WarnExpiry, "run `p2pctl user ls` on a server, and extend an account with `p2pctl user expire`"},
	{adminapi.WarnAccess, "add a user with `p2pctl user add NAME`; pulls and pushes will then require a login"},
	{adminapi.WarnBackup, "run `p2pctl backup DIR` on a server, and check why the scheduled backup fails"},
	{adminapi.WarnPlacement, "set servers.nodeSelector in the chart's values"},
	{adminapi.WarnRing, "check that the gossip.listen port is open for UDP and TCP"},
}

// WarningKinds returns all kinds of warnings, the most urgent first.
func WarningKinds() []string {
	names := make([]string, len(warningKinds))
	for i, k := range warningKinds {
		names[i] = k.name
	}
	return names
}

// explain fills in the advice, start time and host names of each warning. It then sorts the warnings by urgency and
// sets s.Summary.
func (s *assessment) explain() {
	s.dropConsequences()

	kinds := WarningKinds()
	names := s.names()
	for i := range s.Warnings {
		w := &s.Warnings[i]
		w.Advice = cmp.Or(w.Advice, defaultAdvice(w.Kind))
		if w.Since.IsZero() {
			w.Since = s.startOf(*w)
		}
		w.Name = names.Replace(w.Member)
		w.Text = names.Replace(w.Text)
	}

	rank := func(w adminapi.Warning) int {
		switch {
		case w.Degrades:
			return slices.Index(kinds, w.Kind)
		case w.Kind == adminapi.WarnVersion: // expected during every upgrade
			return 2 * len(kinds)
		}
		return len(kinds) + slices.Index(kinds, w.Kind)
	}
	slices.SortStableFunc(s.Warnings, func(a, b adminapi.Warning) int { return rank(a) - rank(b) })

	s.Summary = s.summary()
}

// dropConsequences removes secondary warnings, such as unreachable members, if this node has not joined the farm yet.
func (s *assessment) dropConsequences() {
	if !slices.ContainsFunc(s.Warnings, func(w adminapi.Warning) bool { return w.Kind == adminapi.WarnJoin }) {
		return
	}

	consequences := []string{
		adminapi.WarnNetwork, adminapi.WarnServers, adminapi.WarnUnreachable, adminapi.WarnCatalog, adminapi.WarnCopies,
		adminapi.WarnQuorum,
	}
	s.Warnings = slices.DeleteFunc(s.Warnings, func(w adminapi.Warning) bool {
		return slices.Contains(consequences, w.Kind)
	})
}

// digestMention matches a whole digest of any length, or the command that inspects it.
var digestMention = regexp.MustCompile(inspectCommand(`sha\d+:[0-9a-f]+`) + `|sha\d+:[0-9a-f]+`)

// AddPinTags adds the matching tag from s.Pins after each short digest in the warnings, and replaces the digest in a
// suggested command. Tags are added in this separate step because they may be private, whereas any client can read the
// warnings. The caller must first limit s.Pins to the pins that the client may see.
func AddPinTags(s *adminapi.FarmStatus) {
	tagged := map[string]string{}
	for _, pin := range slices.Backward(s.Pins) { // the first pin of a digest takes precedence
		short := imageapi.ShortDigest(pin.Name)
		tag := pin.Name.ByTag().String()
		tagged[short] = short + " (" + tag + ")"
		tagged[inspectCommand(short)] = inspectCommand(tag)
	}
	addTag := func(mention string) string { return cmp.Or(tagged[mention], mention) }

	s.Summary = digestMention.ReplaceAllStringFunc(s.Summary, addTag)
	s.Warnings = slices.Clone(s.Warnings)
	for i, w := range s.Warnings {
		s.Warnings[i].Text = digestMention.ReplaceAllStringFunc(w.Text, addTag)
		s.Warnings[i].Advice = digestMention.ReplaceAllStringFunc(w.Advice, addTag)
	}
}

func inspectCommand(image string) string { return "`p2pctl image inspect " + image + "`" }

var shortDigest = regexp.MustCompile(`^sha\d+:[0-9a-f]{12}$`)

// adviseInspect extends the default advice of the last warning with the command that inspects an image. The digest
// comes from another member, so it is used only if it is safe to paste into a shell.
func (s *assessment) adviseInspect(digest string) {
	if !shortDigest.MatchString(digest) {
		digest = "IMAGE"
	}

	w := &s.Warnings[len(s.Warnings)-1]
	w.Advice = defaultAdvice(w.Kind) + "; " + inspectCommand(digest) + " lists the affected hosts"
}

func defaultAdvice(kind string) string {
	return warningKinds[slices.Index(WarningKinds(), kind)].advice
}

// names returns a replacer that turns the IDs of members into their names.
func (s *assessment) names() *strings.Replacer {
	members := make([]member.Member, len(s.Members))
	for i, m := range s.Members {
		members[i] = m.Member
	}
	return member.NameReplacer(members)
}

// startOf returns the time when the problem described by w began, or the zero time if it is unknown. For a farm-wide
// warning, it returns the earliest time reported by any member.
func (s *assessment) startOf(w adminapi.Warning) (first time.Time) {
	members := s.Members
	i, ok := slices.BinarySearchFunc(members, w.Member, func(m adminapi.MemberStatus, id string) int {
		return strings.Compare(m.ID, id)
	})
	if ok {
		members = members[i : i+1]
	}

	for _, m := range members {
		var since time.Time
		switch {
		case w.Kind == adminapi.WarnUnreachable, w.Kind == adminapi.WarnNetwork:
			since = m.GoneSince
		case m.Node == nil:
		default:
			since = m.Node.WarningsSince[w.Kind]
		}

		if !since.IsZero() && (first.IsZero() || since.Before(first)) {
			first = since
		}
	}
	return first
}

// summary returns a one-sentence description of the farm's health. It describes the most urgent warning, a node that
// is still starting, or the most urgent notice, in that order of preference.
func (s *assessment) summary() string {
	if !s.Degraded {
		for n := range s.statuses() {
			searching := n.Catalog != nil && n.Catalog.State == adminapi.CatalogWaiting
			if searching && n.Catalog.Problem != "" {
				return fmt.Sprintf("Pulls work, but the farm is still %s: %s.",
					adminapi.DescribeCatalogState(n.Catalog.State), n.Catalog.Problem)
			}
			if searching || n.State == string(member.Joining) {
				return fmt.Sprintf("Node %s is still joining the farm; if this persists, "+
					"read `journalctl -u p2pd` on its host.", s.names().Replace(n.ID))
			}
		}
	}
	if len(s.Warnings) == 0 {
		return "All is well."
	}

	w := s.Warnings[0]
	opening := "The farm works, but"
	more := ""
	if s.Degraded {
		opening = "The farm needs attention:"
	}
	if len(s.Warnings) > 1 {
		more = fmt.Sprintf(" (first of %d warnings)", len(s.Warnings))
	}

	return fmt.Sprintf("%s %s; %s%s.", opening, w, w.Advice, more)
}

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func newNode(a *app) *cobra.Command {
	return newGroup("node", "List nodes; drain, remove, trust, revoke and readmit them", "",
		newNodeList(a), newNodeDrain(a), newNodeRemove(a), newNodeTrust(a), newNodeRevoke(a), newNodeReadmit(a))
}

// nodeList is the result of node ls.
type nodeList struct {
	adminapi.Document
	Nodes []nodeEntry `json:"nodes"` // ordered by id
}

type nodeEntry struct {
	ID             string       `json:"id"`
	Zone           string       `json:"zone"`
	State          member.State `json:"state"` // "" when it is not a member
	Answered       bool         `json:"answered"`
	Revoked        bool         `json:"revoked"`
	Trusted        bool         `json:"trusted"` // it has the right to vote
	Mode           string       `json:"mode"`
	Epoch          uint64       `json:"epoch"`
	CertificateEnd time.Time    `json:"certificate_end,omitzero"`
}

func newNodeList(a *app) *cobra.Command {
	return &cobra.Command{
		Use: "ls", Aliases: []string{"list"},
		Short: "List all nodes that have joined, with their certificates, and all revoked nodes",
		Args:  cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			s, err := a.client.Status(ctx, a.timeout)
			if err != nil {
				return err
			}
			known, err := a.client.NodeIDs(ctx, a.timeout)
			if err != nil { // such as on an ordinary member, or without a quorum
				a.inform("nodes that have joined but send no gossip are not listed: %v", err)
			}
			list := nodeList{header, listNodes(s, known.IDs)}
			return a.print(list, nodeTable(list.Nodes, s.Self))
		}),
	}
}

// listNodes returns an entry for each member of the farm, each ID in known and each revoked node, ordered by ID. A node that
// is no member has only its ID and its trust. The result is never nil.
func listNodes(s adminapi.FarmStatus, known []string) []nodeEntry {
	nodes := []nodeEntry{}
	for _, m := range s.Members {
		n := nodeEntry{ID: m.ID, Zone: m.Zone, State: m.State, Answered: m.Answered}
		if m.Node != nil {
			t := m.Node.Trust
			n.Mode, n.Epoch, n.CertificateEnd = t.Mode, t.Epoch, t.CertificateEnd
		}
		nodes = append(nodes, n)
	}
	for _, id := range known {
		if !slices.ContainsFunc(nodes, func(n nodeEntry) bool { return n.ID == id }) {
			nodes = append(nodes, nodeEntry{ID: id})
		}
	}
	if s.Trust != nil {
		for i, n := range nodes {
			nodes[i].Trusted = slices.Contains(s.Trust.Trusted, n.ID) || len(s.Trust.Trusted) == 0
		}
		for _, id := range s.Trust.Revoked {
			i := slices.IndexFunc(nodes, func(n nodeEntry) bool { return n.ID == id })
			if i < 0 {
				i = len(nodes)
				nodes = append(nodes, nodeEntry{ID: id})
			}
			nodes[i].Revoked, nodes[i].Trusted = true, false
		}
	}
	slices.SortFunc(nodes, func(a, b nodeEntry) int { return strings.Compare(a.ID, b.ID) })
	return nodes
}

// nodeTable returns the nodes as a table. self is the ID of the node that p2pctl has asked.
func nodeTable(nodes []nodeEntry, self string) string {
	t := newTable("HOST", "ZONE", "STATE", "TRUSTED", "MODE", ">EPOCH", "CERTIFICATE EXPIRES")
	for _, n := range nodes {
		state, epoch, trusted := string(n.State), "", "no"
		if n.Trusted {
			trusted = "yes"
		}
		if n.Revoked {
			state = strings.TrimPrefix(state+", revoked", ", ")
		}
		if state == "" {
			state = "no gossip"
		}
		if n.Epoch > 0 {
			epoch = strconv.FormatUint(n.Epoch, 10)
		}
		t.add(markSelf(n.ID, self), n.Zone, state, trusted, n.Mode, epoch, formatTime(n.CertificateEnd))
	}
	return t.String()
}

func newNodeTrust(a *app) *cobra.Command {
	remove := false
	cmd := &cobra.Command{
		Use:   "trust ID",
		Short: "Give a node the right to vote, or take it away",
		Long: `p2pctl node trust makes a node trusted. Trusted nodes can become voters of the
catalog, resolve tags for all hosts, create tokens, and revoke nodes. Whoever breaks
into the host of a trusted node controls the farm, so choose hosts that run no
foreign workloads. Three to seven trusted nodes are enough for any farm.

First check with p2pctl status on that host that its node has joined the farm.
If it has not, another host may have joined under its id.

With --remove the node becomes an ordinary member, which pulls, caches and shares
content. From then on, the first five nodes of the farm are no longer trusted
automatically: a new node needs this command, or p2pctl token create --trusted.
If a voter is off or cut off at that time, also run p2pctl trust rotate-ca.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error { return a.trustNode(ctx, args[0], !remove) }),
	}
	cmd.Flags().BoolVar(&remove, "remove", false, "take the right to vote away")
	return cmd
}

// missedByVoter is the advice after a node has lost its trust.
const missedByVoter = "if a voter is off or cut off now, the node can get the key of the farm's CA from it: then run p2pctl trust rotate-ca"

// trustNode gives a node the right to vote, or takes it away when trusted is false, and prints the result. It warns when
// a node that loses the right has the key of the farm's CA. It fails when the node at a.client does not answer or
// refuses.
func (a *app) trustNode(ctx context.Context, id string, trusted bool) error {
	if err := a.requireID(ctx, id); err != nil {
		return err
	}
	done := fmt.Sprintf("node %s is trusted now", id)
	if !trusted {
		done = fmt.Sprintf("node %s is an ordinary member now", id)
	}
	hasCAKey := !trusted && a.hasCAKey(ctx, id) // afterwards the node is soon no voter any more
	err := a.changeTrust(ctx, "changing trust", done, func(ctx context.Context) (adminapi.TrustStatus, error) { return a.client.SetTrusted(ctx, id, trusted) })
	if err == nil && !trusted {
		a.inform("the join tokens that the node knew are deleted")
		a.inform(missedByVoter)
	}
	if err == nil && hasCAKey {
		a.inform("the node was a catalog voter, so its disk has the key of the farm's CA until the node has deleted it")
	}
	return err
}

func newNodeRevoke(a *app) *cobra.Command {
	force, since := false, ""
	cmd := &cobra.Command{
		Use:   "revoke ID",
		Short: "Exclude a node from the farm at once",
		Long: `p2pctl node revoke excludes a node from the farm, for example because its host was
stolen or broken into. When the command returns, all members that can be reached refuse
the node. It cannot join again or renew its certificate. It loses its trust, the join
tokens that it knew are deleted, and the farm replaces the gossip key. The blobs on the
node stay there.

The command lists the nodes that have joined with these tokens: somebody else may have
added them. --joined-since also revokes the ordinary members among them that have joined
since then. It only lists trusted nodes, because the farm could lose its quorum.

The farm does not know of tokens that the host had but never used. Delete them with
p2pctl token rm. Then revoke the nodes in p2pctl node ls that you do not know.

The disk of a catalog voter also holds the key of the farm's CA. After one was stolen,
run p2pctl trust rotate-ca.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			from, err := parseSince(since)
			if err != nil {
				return err
			}
			return a.revokeNode(ctx, args[0], force, from)
		}),
	}
	cmd.Flags().BoolVar(&force, "force", false, "revoke an id that no member has, or that is also the name of a host")
	cmd.Flags().StringVar(&since, "joined-since", "", "also revoke ordinary members that have joined with its tokens since this time (2026-01-31T09:00:00Z) or for so long (24h)")
	return cmd
}

// parseSince parses the value of --joined-since: a time in RFC 3339, or a duration before now. It returns the zero time
// for "", and a usage error for other text.
func parseSince(text string) (time.Time, error) {
	if text == "" {
		return time.Time{}, nil
	}
	if d, err := time.ParseDuration(text); err == nil && d > 0 {
		return time.Now().Add(-d), nil
	}
	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return at, usageError("--joined-since %q: want a time such as 2026-01-31T09:00:00Z, or a duration such as 24h", text)
	}
	return at, nil
}

// errUnlisted is returned when members still accept a revoked node.
var errUnlisted = errors.New("the list of revocations is full, so members still accept the nodes that it lacks: run p2pctl trust rotate-ca to shut them out")

// revokeNode excludes a node from the farm and prints what that has undone. Unless since is zero, it also revokes the ordinary
// members that have joined with tokens of a revoked node since then. Unless force is set, it fails when no member has the ID. It also
// fails when the node at a.client does not answer or refuses; the nodes revoked until then stay revoked. It fails with
// errUnlisted after all nodes are done.
func (a *app) revokeNode(ctx context.Context, id string, force bool, since time.Time) error {
	if !force {
		if err := a.requireID(ctx, id); err != nil {
			return err
		}
	}
	if !force && !a.isKnown(ctx, id) {
		return fmt.Errorf("no member has the id %s: p2pctl node ls shows all ids; --force revokes it anyway", id)
	}
	stop := a.progress("revoking", nil)
	defer stop()
	var last adminapi.NodeRevocation
	todo, done := []string{id}, []string{}
	for len(todo) > 0 {
		r, err := a.client.RevokeNode(ctx, todo[0])
		if err != nil && len(done) > 0 {
			stop()
			a.explainRevocation(last)
			return fmt.Errorf("revoked %s; run the command again for %s: %w", strings.Join(done, ", "), strings.Join(todo, ", "), err)
		}
		if err != nil {
			return err
		}
		done = append(done, todo[0])
		todo = todo[1:]
		for _, n := range r.Invited {
			listed := slices.ContainsFunc(last.Invited, func(other adminapi.InvitedNode) bool { return other.ID == n.ID })
			switch {
			case listed || slices.Contains(done, n.ID) || slices.Contains(todo, n.ID) || slices.Contains(r.Revoked, n.ID):
			case !since.IsZero() && !n.Joined.Before(since) && n.ID != r.Self && !slices.Contains(r.Trusted, n.ID):
				todo = append(todo, n.ID)
			default:
				last.Invited = append(last.Invited, n)
			}
		}
		last.TrustStatus = r.TrustStatus
		last.Tokens = append(last.Tokens, r.Tokens...)
		last.WasTrusted, last.WasVoter = last.WasTrusted || r.WasTrusted, last.WasVoter || r.WasVoter
		last.Unlisted, last.Missed = last.Unlisted || r.Unlisted, max(last.Missed, r.Missed)
	}
	stop()
	text := fmt.Sprintf("revoked node %s; p2pctl node readmit lets it join again", strings.Join(done, ", "))
	if err := a.print(last, trustText(text, last.TrustStatus)); err != nil {
		return err
	}
	a.explainRevocation(last)
	a.explainUsers(ctx, done)
	if last.Unlisted {
		return errUnlisted
	}
	return nil
}

// explainRevocation writes notes about a revocation to stderr: the deleted tokens, the nodes that joined with them, the number
// of members not reached, and whether the CA must be replaced. It writes nothing when none of these applies.
func (a *app) explainRevocation(r adminapi.NodeRevocation) {
	if len(r.Tokens) > 0 {
		a.inform("deleted %s that it knew: %s", plural(len(r.Tokens), "join token"), strings.Join(r.Tokens, ", "))
	}
	for _, n := range r.Invited {
		kind := "node"
		if slices.Contains(r.Trusted, n.ID) {
			kind = "trusted node"
		}
		a.inform("%s %s has joined at %s, with a token that the revoked node knew: revoke it if you do not know it", kind, n.ID, formatTime(n.Joined))
	}
	if r.Missed > 0 {
		a.inform("%s could not be reached, and will learn of the revocation by gossip", plural(r.Missed, "member"))
	}
	if r.WasVoter {
		a.inform("the node was a catalog voter, so its disk has the key of the farm's CA: run p2pctl trust rotate-ca")
	} else if r.WasTrusted {
		a.inform(missedByVoter)
	}
}

// isKnown reports whether id belongs to a member, a node that has joined, or a revoked node. It returns true when the node
// cannot tell, because that must not prevent a revocation.
func (a *app) isKnown(ctx context.Context, id string) bool {
	list, err := a.client.Members(ctx, a.timeout)
	if err != nil || slices.ContainsFunc(list.Members, func(m member.Member) bool { return m.ID == id }) {
		return true
	}
	if known, err := a.client.NodeIDs(ctx, a.timeout); err == nil {
		return slices.Contains(known.IDs, id)
	}
	s, err := a.client.Trust(ctx, a.timeout) // an older release cannot list the IDs
	return err != nil || slices.Contains(s.Revoked, id)
}

// hasCAKey reports whether the node has the key of the farm's CA: it is a voter, and the farm created its own CA. It
// returns false when the node that p2pctl asks cannot tell.
func (a *app) hasCAKey(ctx context.Context, id string) bool {
	s, err := a.client.Trust(ctx, a.timeout)
	if err != nil || s.Mode != "auto" {
		return false
	}
	catalog, err := a.client.CatalogStatus(ctx, a.timeout)
	return err == nil && slices.ContainsFunc(catalog.Voters, func(v adminapi.Voter) bool { return v.Node == id })
}

func newNodeReadmit(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "readmit ID",
		Short: "Let a revoked node join again, with a new token",
		Long: `p2pctl node readmit frees the id of a node, so that it can join again with a new token.

All earlier certificates of the id become void. A node that runs and was not revoked is
therefore cut off from the farm, until it has joined again.

Do not readmit a host that was broken into: the attacker has its key. Run
p2pd --new-identity there.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			id := args[0]
			if err := a.requireID(ctx, id); err != nil {
				return err
			}
			err := a.changeTrust(ctx, "readmitting", fmt.Sprintf("node %s may join again", id),
				func(ctx context.Context) (adminapi.TrustStatus, error) { return a.client.ReadmitNode(ctx, id) })
			if err == nil {
				a.inform("its earlier certificates are void: on its host, write a new token to trust.token_file and run p2pctl leave --force")
			}
			return err
		}),
	}
}

// changeTrust calls change, which changes the farm's trust state, and prints the result: the text done, the new epoch
// and all revoked nodes. action is shown while change runs. It returns the error of change and then prints nothing.
func (a *app) changeTrust(ctx context.Context, action, done string, change func(context.Context) (adminapi.TrustStatus, error)) error {
	stop := a.progress(action, nil)
	s, err := change(ctx)
	stop()
	if err != nil {
		return err
	}
	return a.print(s, trustText(done, s))
}

// trustText returns a line with the text done, the epoch, and all revoked nodes.
func trustText(done string, s adminapi.TrustStatus) string {
	text := fmt.Sprintf("%s (epoch %d)", done, s.Epoch)
	if len(s.Revoked) > 0 {
		text += ". All revoked nodes: " + strings.Join(s.Revoked, ", ")
	}
	return printable(text) + "\n"
}

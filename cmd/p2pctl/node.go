package main

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/farm/member"
)

func newNode(a *app) *cobra.Command {
	return newGroup("node", "List nodes; drain, remove and revoke them", "",
		newNodeList(a), newNodeDrain(a), newNodeRemove(a), newNodeRevoke(a))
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
	Server         bool         `json:"server"`
	Mode           string       `json:"mode"`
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
		n := nodeEntry{ID: m.ID, Zone: m.Zone, State: m.State, Answered: m.Answered, Server: m.Server}
		if m.Node != nil {
			t := m.Node.Trust
			n.Mode, n.CertificateEnd = t.Mode, t.CertificateEnd
		}
		nodes = append(nodes, n)
	}
	for _, id := range known {
		if !slices.ContainsFunc(nodes, func(n nodeEntry) bool { return n.ID == id }) {
			nodes = append(nodes, nodeEntry{ID: id})
		}
	}
	if s.Trust != nil {
		for _, id := range s.Trust.Revoked {
			i := slices.IndexFunc(nodes, func(n nodeEntry) bool { return n.ID == id })
			if i < 0 {
				i = len(nodes)
				nodes = append(nodes, nodeEntry{ID: id})
			}
			nodes[i].Revoked = true
		}
	}
	slices.SortFunc(nodes, func(a, b nodeEntry) int { return strings.Compare(a.ID, b.ID) })
	return nodes
}

// nodeTable returns the nodes as a table. self is the ID of the node that p2pctl has asked.
func nodeTable(nodes []nodeEntry, self string) string {
	t := newTable("HOST", "ZONE", "STATE", "ROLE", "MODE", "CERTIFICATE EXPIRES")
	for _, n := range nodes {
		state, role := string(n.State), "agent"
		if n.Server {
			role = "server"
		}
		if n.Revoked {
			state = strings.TrimPrefix(state+", revoked", ", ")
		}
		if state == "" {
			state = "no gossip"
		}
		t.add(markSelf(n.ID, self), n.Zone, state, role, n.Mode, formatTime(n.CertificateEnd))
	}
	return t.String()
}

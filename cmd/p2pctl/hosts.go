package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/farm/member"
)

func newNode(a *app) *cobra.Command {
	return newGroup("node", "List, drain, remove and revoke nodes", "",
		newNodeList(a), newNodeDrain(a), newNodeRemove(a), newNodeRevoke(a))
}

func newNodeList(a *app) *cobra.Command {
	return &cobra.Command{
		Use:     "ls",
		Aliases: []string{"list"},
		Short:   "List the farm's hosts, including those that are offline",
		Args:    cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error {
			list, err := a.client.Hosts(ctx, a.queryTimeout())
			if err != nil {
				return err
			}
			if list.Incomplete != "" {
				a.inform("the list of missing hosts may be incomplete: %s", list.Incomplete)
			}

			t := newTable("HOST", "ROLE", "STATE", "ADDRESS", "ZONE", "VERSION", "TOKEN", "ID")
			for _, m := range slices.SortedFunc(slices.Values(list.Hosts), compareHosts) {
				name := markSelf(m.Label(), m.ID == list.Self)
				t.add(name, m.Role(), string(m.State), m.PeerAddr, m.Zone, m.Version, m.Token, m.ID)
			}
			return a.print(list, t.String())
		}),
	}
}

// compareHosts orders hosts for display: servers first, and then by name.
func compareHosts(a, b member.Member) int {
	return cmp.Or(-strings.Compare(a.Role(), b.Role()), strings.Compare(a.Label(), b.Label()),
		strings.Compare(a.ID, b.ID))
}

func newNodeRemove(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "rm NAME|ID",
		Short: "Remove a host that is permanently offline",
		Long: `p2pctl node rm removes an offline host from the member list and from the hash ring, which
assigns blobs to nodes. p2pctl status then stops warning that the host is missing. A host is
also removed automatically after the period set by gossip.forget_after, or when a new host
joins with the same name. Run it on a server.

A removed host rejoins the farm if it starts again. To ban a compromised host, use
p2pctl node revoke.`,
		Args: cobra.ExactArgs(1),
		RunE: a.command(func(ctx context.Context, args []string) error {
			id, err := a.resolveNode(ctx, args[0])
			if err != nil {
				return err
			}

			stop := a.progress("removing", nil)
			list, err := a.client.RemoveNode(ctx, id)
			stop()
			if err != nil {
				return err
			}

			return a.print(list, printable("removed host "+args[0])+"\n")
		}),
	}
}

const minIDPrefix = 8

// resolveNode converts a host name, ID or ID prefix to a full node ID. It returns an error if several hosts match. If
// no host matches, it returns the input unchanged, so that commands also accept the IDs of former members.
func (a *app) resolveNode(ctx context.Context, text string) (string, error) {
	if text == "" {
		return "", nil
	}

	list, err := a.client.Hosts(ctx, a.queryTimeout())
	if err != nil {
		return "", err
	}

	var id string
	var matches []string
	for _, m := range list.Hosts {
		if m.ID == text {
			return text, nil // prefer an exact ID match, because another host could use this ID as its name
		}

		isPrefix := len(text) >= minIDPrefix && strings.HasPrefix(m.ID, text)
		if isPrefix || m.Name == text {
			id = m.ID
			matches = append(matches, fmt.Sprintf("%s (%s, %s)", m.ID, m.PeerAddr, m.State))
		}
	}

	if len(matches) > 1 {
		return "", fmt.Errorf("%s is ambiguous; use one of these IDs: %s", text, strings.Join(matches, ", "))
	}
	return cmp.Or(id, text), nil
}

// hostNameReplacer returns a function that replaces node IDs in a string with host names. The function fetches the host
// list on first use. If that request fails, it leaves the IDs unchanged.
func (a *app) hostNameReplacer(ctx context.Context) func(string) string {
	names := sync.OnceValue(func() *strings.Replacer {
		list, _ := a.client.Hosts(ctx, a.queryTimeout())
		return member.NameReplacer(list.Hosts)
	})
	return func(text string) string { return names().Replace(text) }
}

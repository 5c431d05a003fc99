package main

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func newCatalog(a *app) *cobra.Command {
	cmd := newGroup("catalog", "Show, back up and restore the catalog",
		`p2pctl catalog shows the state of the catalog. The catalog describes the hosted content:
repositories, tags and manifests. It also stores pins and users. Every server has a
replica, and up to five servers (the voters) vote on changes. If a majority of the
voters (a quorum) is not available, clients cannot push, and hosted tags resolve to
their last known digest. All other pulls continue.

If the quorum is lost permanently, use p2pctl catalog restore to recover the catalog.`,
		&cobra.Command{
			Use:   "status",
			Short: "Show the state of the catalog and its voters",
			Args:  cobra.NoArgs,
			RunE:  a.command(a.catalogStatus),
		}, newCatalogBackup(a), newCatalogRestore(a))

	cmd.RunE = a.command(a.catalogStatus)
	return cmd
}

// catalogStatus prints the catalog status. It returns errDegraded if the catalog has a problem.
func (a *app) catalogStatus(ctx context.Context, _ []string) error {
	s, err := a.client.CatalogStatus(ctx, a.queryTimeout())
	if err != nil {
		return err
	}
	return cmp.Or(a.print(s, catalogText(s, a.withHostNames, useColour(a.stdout))), degradedIf(s.Degraded))
}

// catalogText formats the catalog status as a summary, a table of voters, warnings, and advice for the operator. If
// colour is set, the warnings are red.
func catalogText(s adminapi.CatalogStatus, withHostNames func(id string) string, colour bool) string {
	var out strings.Builder
	out.WriteString(printable(withHostNames(catalogLine(s))) + "\n")
	self := withHostNames(s.Self)
	state := adminapi.DescribeCatalogState(s.State)
	out.WriteString(printable(fmt.Sprintf("node %s: %s, applied index %d", self, state, s.Applied)) + "\n")

	if len(s.Voters) > 0 {
		out.WriteString("\n" + voterTable(s).String())
	}

	warnings := catalogWarnings(s)
	if len(warnings) > 0 || s.Advice != "" {
		out.WriteByte('\n')
	}
	for _, w := range warnings {
		out.WriteString(warningText(w, colour))
	}
	if s.Advice != "" {
		out.WriteString(wrap("what to do: "+printable(s.Advice), lineWidth))
	}
	return out.String()
}

func catalogLine(s adminapi.CatalogStatus) string {
	if s.ID == "" {
		return "catalog: none yet"
	}

	line := fmt.Sprintf("catalog %s: %s, %s, term %d, commit %d",
		shortID(s.ID), plural(len(s.Voters), "voter"), leaderText(s.Leader), s.Term, s.Commit)
	switch {
	case s.Leader == "" || len(s.Voters) == 0:
		return line
	case s.FailureTolerance == 0:
		return line + ", tolerates no voter failures"
	}
	return fmt.Sprintf("%s, tolerates %s", line, plural(s.FailureTolerance, "voter failure"))
}

func voterTable(s adminapi.CatalogStatus) *table {
	t := newTable("HOST", "ZONE", "ROLE", "STATE", ">BEHIND")
	for _, v := range s.Voters {
		role := "voter"
		state := "up"
		behind := ""
		if v.Leader {
			role = "leader"
		}
		if !v.Alive {
			state = "no response"
		} else if v.Problem != "" {
			state = "cannot write"
		}
		if v.LagEntries >= 0 {
			behind = strconv.FormatInt(v.LagEntries, 10)
		}

		t.add(markSelf(v.Label(), v.Node == s.Self), v.Zone, role, state, behind)
	}
	return t
}

func catalogWarnings(s adminapi.CatalogStatus) []string {
	var out []string
	if !s.Usable() {
		out = append(out, adminapi.DescribeCatalogState(s.State))
	}

	for _, v := range s.Voters {
		if !v.Alive {
			out = append(out, fmt.Sprintf("voter %s is not responding", v.Label()))
		} else if v.Problem != "" {
			out = append(out, fmt.Sprintf("voter %s cannot write to the catalog: %s", v.Label(), v.Problem))
		}
	}

	if s.Problem != "" && !strings.HasPrefix(s.Problem, adminapi.DescribeCatalogState(s.State)) {
		out = append(out, s.Problem)
	}
	return out
}

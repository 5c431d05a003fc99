package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/oci"
)

func newPrune(a *app) *cobra.Command {
	dryRun := false
	cmd := &cobra.Command{
		Use:     "prune",
		Short:   "Remove old hosted images and unreferenced hosted blobs",
		Example: "  p2pctl image prune --dry-run",
		Long: `p2pctl image prune removes the hosted tags and digests that the hosted.retention rules do
not keep. It then removes unreferenced hosted blobs from all servers. Content that is cached
from upstreams is not affected. Deleted images are kept for seven days; see p2pctl image restore.

It is safe to push while the command runs, because blobs that were pushed or used within the
grace period (hosted.gc_grace) are kept. The farm also prunes automatically, at the interval
set by hosted.gc_interval.`,
		Args: cobra.NoArgs,
		RunE: a.command(func(ctx context.Context, _ []string) error { return a.collectGarbage(ctx, dryRun) }),
	}

	cmd.Flags().BoolVar(&dryRun, "dry-run", false,
		"show what would be removed and why the rest would be kept, without removing anything")
	return cmd
}

// collectGarbage removes unused hosted blobs from all servers and prints a report. If dryRun is set, it only reports
// what would be removed. It returns errDegraded if garbage collection failed on any server.
func (a *app) collectGarbage(ctx context.Context, dryRun bool) error {
	stop := a.progress("removing unused blobs", nil)
	r, err := a.client.CollectGarbage(ctx, dryRun)
	stop()
	if err != nil {
		return err
	}

	if err := a.print(r, retentionText(r.Retention, r.DryRun)+a.garbageText(r)); err != nil {
		return err
	}

	for _, n := range r.Nodes {
		if n.Error != "" {
			return errDegraded
		}
	}
	return nil
}

// maxRepoLinks is the maximum number of unused repository links that p2pctl image prune lists.
const maxRepoLinks = 100

func (a *app) garbageText(r adminapi.GarbageReport) string {
	withHostNames := a.withHostNames
	colour := useColour(a.stdout)
	var out strings.Builder

	action := "removed"
	if r.DryRun {
		action = "would remove"
	}
	fmt.Fprintf(&out, "%s %s (%s) and %s\n\n",
		action, plural(r.Blobs, "blob replica"), formatSize(r.Bytes), plural(r.UnusedLinks, "unused repository link"))
	out.WriteString(garbageTable(r, withHostNames).String())

	if len(r.RepoLinks) > 0 {
		t := newTable("REPOSITORY", "DIGEST", ">BYTES")
		for _, l := range r.RepoLinks[:min(len(r.RepoLinks), maxRepoLinks)] {
			if d, err := oci.ParseDigest(l.Digest); err == nil {
				l.Digest = a.digestText(d)
			}
			t.add(l.Repository, l.Digest, formatSize(l.Bytes))
		}

		out.WriteString("\n" + t.String())
		if r.UnusedLinks > maxRepoLinks {
			fmt.Fprintf(&out, "and %d more\n", r.UnusedLinks-maxRepoLinks)
		}
	}

	if r.DeletedBytes > 0 {
		fmt.Fprintf(&out, "\nkeeping %s of deleted images, not counting replicas: see p2pctl image ls --deleted, "+
			"or free the space with p2pctl image erase --all-deleted\n", formatSize(r.DeletedBytes))
	}

	separator := "\n"
	for _, n := range r.Nodes {
		if n.Error != "" {
			out.WriteString(separator + warningText(withHostNames(n.ID)+": "+n.Error, colour))
			separator = ""
		}
	}
	return out.String()
}

// garbageTable returns a table that shows how many blobs each member removed and kept. If there are several members, it
// adds a row of totals.
func garbageTable(r adminapi.GarbageReport, withHostNames func(string) string) *table {
	t := newTable("HOST", ">BLOBS", ">BYTES", ">TOO NEW", ">IN USE")
	tooNew, kept := 0, 0
	for _, n := range r.Nodes {
		t.add(withHostNames(n.ID), strconv.Itoa(n.Blobs), formatSize(n.Bytes), strconv.Itoa(n.InGracePeriod),
			strconv.Itoa(n.Kept))
		tooNew += n.InGracePeriod
		kept += n.Kept
	}

	if len(r.Nodes) > 1 {
		t.add("total", strconv.Itoa(r.Blobs), formatSize(r.Bytes), strconv.Itoa(tooNew), strconv.Itoa(kept))
	}
	return t
}

package main

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/imageapi"
)

// maxEventImages limits the images that the table shows for one event.
const maxEventImages = 3

func newAudit(a *app) *cobra.Command {
	var q adminapi.EventQuery
	var since string
	cmd := &cobra.Command{
		Use:   "audit [IMAGE|DIGEST]",
		Short: "Show who changed the farm's images, deployments, users and tokens",
		Long: `p2pctl audit lists the changes of the last 90 days, newest first. Run it on a server.

A name without a tag selects the whole repository. Write a digest as 12 hex digits, or as sha256:
and at least six. The table shows up to three images per change. Use -o json for all of them.

Without a quorum, the command lists what this server knows, and exits with code 3.`,
		Example: "  p2pctl audit --since 24h\n  p2pctl audit farm.internal/team/api --user ci\n" +
			"  p2pctl audit sha256:4f2a9c -o json",
		Args: cobra.MaximumNArgs(1),
	}
	cmd.RunE = a.command(func(ctx context.Context, args []string) (err error) {
		q.Image = strings.Join(args, "")
		if q.Since, err = parseSince(since, time.Now()); err != nil {
			return err
		}
		if q.Limit < 1 || q.Limit > adminapi.MaxEvents {
			return usageError("--limit must be between 1 and %d", adminapi.MaxEvents)
		}
		return a.showEvents(ctx, q)
	})

	cmd.Flags().StringVar(&q.User, "user", "", "show only the changes made by this farm user or local user")
	cmd.Flags().StringVar(&since, "since", "", "show only the changes since a time, such as 12h, 7d or 2027-01-31")
	cmd.Flags().IntVar(&q.Limit, "limit", adminapi.DefaultEvents, "maximum number of changes to show")
	return cmd
}

// parseSince parses the --since flag: a duration before now, a number of days, a date in UTC, or an RFC 3339 time.
func parseSince(text string, now time.Time) (time.Time, error) {
	if text == "" {
		return time.Time{}, nil
	}
	if d, err := time.ParseDuration(text); err == nil && d > 0 {
		return now.Add(-d), nil
	}

	number, isDays := strings.CutSuffix(text, "d")
	if days, err := strconv.ParseUint(number, 10, 16); isDays && err == nil && days > 0 {
		return now.UTC().AddDate(0, 0, -int(days)), nil
	}

	for _, layout := range []string{time.DateOnly, time.DateTime, time.RFC3339} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, nil
		}
	}
	return time.Time{}, usageError("--since must be a positive duration such as 12h or 7d, " +
		"a date such as 2027-01-31, or a time such as 2027-01-31T15:00:00Z")
}

func (a *app) showEvents(ctx context.Context, q adminapi.EventQuery) error {
	list, err := a.client.Events(ctx, q)
	if err != nil {
		return err
	}
	if err := a.print(list, eventsText(list.Events)); err != nil {
		return err
	}

	if len(list.Events) == 0 && q.Image != "" {
		a.inform("check the filter: a short digest starts with sha256:, and a name without a registry " +
			"refers to the default upstream, not to a hosted image")
	}
	if list.Truncated {
		a.inform("showing only the newest %s; raise --limit to see more", plural(len(list.Events), "change"))
	}
	if list.Stale {
		a.inform("recent changes may be missing, because the catalog has no quorum; see p2pctl catalog")
		return errDegraded
	}
	return nil
}

func eventsText(events []audit.Event) string {
	if len(events) == 0 {
		return "no changes found\n"
	}

	t := newTable("TIME (UTC)", "ACTOR", "ACTION", "TARGET", "DETAILS")
	for _, e := range events {
		t.add(e.Time.UTC().Format(time.DateTime), e.Actor.String(), string(e.Action), eventTarget(e), eventDetails(e))
	}
	return t.String()
}

func eventTarget(e audit.Event) string {
	if len(e.Images) == 0 {
		return e.Target
	}

	var names []string
	for _, image := range e.Images[:min(len(e.Images), maxEventImages)] {
		name := image.ByTag().String()
		if !image.Digest.IsZero() {
			name += "@" + imageapi.ShortDigest(image)
		}
		names = append(names, name)
	}

	text := strings.Join(names, ", ")
	if more := len(e.Images) - len(names) + e.Omitted; more > 0 {
		text += fmt.Sprintf(" and %d more", more)
	}
	return text
}

func eventDetails(e audit.Event) string {
	var details []string
	if !e.End.IsZero() {
		details = append(details, fmt.Sprintf("%s after %v", e.Result, e.End.Sub(e.Time).Round(time.Second)))
	} else if e.Result != "" {
		details = append(details, e.Result)
	}
	if !e.Deployment.Switched.IsZero() {
		details = append(details, "pinned")
	}
	if d := e.Deployment; d.Counted > 0 {
		details = append(details, fmt.Sprintf("%d of %s ready", d.Ready, plural(d.Counted, "host")))
	}
	if e.Hosts != "" {
		details = append(details, "hosts: "+e.Hosts)
	}
	if e.Reason != "" {
		details = append(details, e.Reason)
	}
	return strings.Join(details, "; ")
}

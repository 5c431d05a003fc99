package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// A lifetime is a positive duration. It implements pflag.Value. It rejects 0, which could mean either now or never.
type lifetime time.Duration

// Set parses text.
func (l *lifetime) Set(text string) error {
	d, err := time.ParseDuration(text)
	if err != nil || d < time.Second {
		return errors.New("expected a duration of at least a second, such as 90m or 168h")
	}
	*l = lifetime(d)
	return nil
}

// String returns "" for an unset lifetime, so that the help shows no default.
func (l *lifetime) String() string {
	if *l == 0 {
		return ""
	}
	return time.Duration(*l).String()
}

// Type returns the name of the value in the help.
func (*lifetime) Type() string { return "duration" }

func newUserExpire(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "expire NAME DURATION",
		Short: "Change when an account expires",
		Long: `p2pctl user expire makes an account expire after DURATION, such as 168h, counted from now. If
DURATION is "never", it removes the expiry. The command also reactivates an expired account.

If you shorten the expiry, agents may accept the account for pulls for up to two more minutes.`,
		Args: cobra.ExactArgs(2),
		RunE: a.command(func(ctx context.Context, args []string) error {
			var after lifetime
			if args[1] != "never" {
				if err := after.Set(args[1]); err != nil {
					return usageError("%s", cmp.Or(daysHint(args[1]), err.Error()+", or never"))
				}
			}
			return a.printUsers(a.client.SetUserExpiry(ctx, args[0], time.Duration(after)))
		}),
	}
}

// maxListedUses limits the hosts that the table shows for an old password.
const maxListedUses = 3

// accountTable returns the table that p2pctl user ls prints.
func accountTable(accounts []adminapi.Account, now time.Time) string {
	t := newTable("NAME", "EXPIRES", "LAST USED", "OLD PASSWORD")
	for _, account := range accounts {
		expires := "never"
		if !account.Expires.IsZero() {
			expires = formatTime(account.Expires)
			if account.Expires.Before(now) {
				expires += " (expired)"
			}
		}
		t.add(account.Name, expires, cmp.Or(account.LastUsed, "not in 30 days"), describeOldPassword(account))
	}
	return t.String()
}

func describeOldPassword(account adminapi.Account) string {
	if account.OldPasswordUntil.IsZero() {
		return ""
	}

	valid := "valid until " + formatTime(account.OldPasswordUntil)
	uses := account.OldPasswordUses
	if len(uses) == 0 {
		return valid + ", unused"
	}

	var hosts []string
	for _, use := range uses[:min(len(uses), maxListedUses)] {
		hosts = append(hosts, use.Host)
	}
	if more := len(uses) - maxListedUses; more > 0 {
		hosts = append(hosts, fmt.Sprintf("%d more", more))
	}
	return fmt.Sprintf("%s, last used %s, through %s", valid, formatTime(uses[0].Time), strings.Join(hosts, ", "))
}

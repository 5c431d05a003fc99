package access

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"
)

const (
	// loginKeys is the key prefix of login records. The full key is loginKeys + "<node ID>/<user>", and the value is
	// the date of the last login.
	loginKeys      = Keys + "login/"
	loginRetention = 30 * 24 * time.Hour
	// oldUseSuffix ends the key of a record of a login with the user's previous password. Its value is a time in
	// RFC 3339 format, which is updated every oldUseInterval. No user name contains a colon.
	oldUseSuffix   = ":old"
	oldUseInterval = 10 * time.Minute
	// recordTimeout limits how long a login waits for its record to be written.
	recordTimeout = time.Second
	// recordRetry is the delay before a failed write of a login record is retried.
	recordRetry = time.Minute
	// maxRemovedRecords is the maximum number of expired login records that each login deletes. A login adds at most
	// one record, so expired records do not accumulate.
	maxRemovedRecords = 8
)

// UsersThrough returns the sorted names of users who logged in through the given node in the last 30 days. An attacker
// who compromised that node may know their passwords. Tokens are not tracked, nor are passwords that the node never
// forwarded to a server. UsersThrough works only on servers.
func (a *Authority) UsersThrough(ctx context.Context, node string) ([]string, error) {
	records, err := a.settings.Settings(ctx, loginKeys+node+"/", false)
	if err != nil {
		return nil, err
	}

	now := time.Now()
	var users []string
	for _, key := range slices.Sorted(maps.Keys(records)) {
		if !isOld(records[key], now) && !strings.HasSuffix(key, oldUseSuffix) {
			users = append(users, strings.TrimPrefix(key, loginKeys+node+"/"))
		}
	}

	return users, nil
}

// recordLogin records in the catalog that user logged in through the given node. Each record is written at most once a
// day.
//
// recordLogin waits for the write, so that the record exists before access is granted. It gives up after recordTimeout,
// because logins must work without a quorum. A later login retries the write.
func (a *Authority) recordLogin(ctx context.Context, node, user string) {
	key := loginKeys + node + "/" + user
	now := time.Now()
	a.record(ctx, key, key, day(now), now.UTC().Truncate(24*time.Hour).Add(24*time.Hour))
}

// recordOldUse is like recordLogin, for a login with the password that was replaced at the given time.
func (a *Authority) recordOldUse(ctx context.Context, node, user string, replaced time.Time) {
	key := loginKeys + node + "/" + user + oldUseSuffix
	now := time.Now().UTC()
	at := slices.MaxFunc([]time.Time{now, replaced}, time.Time.Compare) // the servers' clocks may differ
	a.record(ctx, key+replaced.String(), key, at.Format(time.RFC3339Nano), now.Add(oldUseInterval))
}

// record writes a login record. It ignores further calls with the same id until the time next.
func (a *Authority) record(ctx context.Context, id, key, value string, next time.Time) {
	if _, isRecorded := a.recorded.Get(id); isRecorded {
		return
	}

	// Ignore cancellation, so that a member cannot hide a login by cancelling its request.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), recordTimeout)
	defer cancel()

	now := time.Now()
	if err := a.writeRecord(ctx, key, value, now); err != nil {
		next = now.Add(recordRetry)
		node, _, _ := strings.Cut(strings.TrimPrefix(key, loginKeys), "/")
		a.log.LogAttrs(ctx, slog.LevelWarn, "cannot record a login", slog.String("member", node),
			slog.Any("error", err))
	}

	a.recorded.SetFor(id, struct{}{}, time.Until(next))
}

// writeRecord sets the login record at key to value and removes some expired records. It does nothing if the
// record is already up to date.
func (a *Authority) writeRecord(ctx context.Context, key, value string, now time.Time) error {
	last, err := a.settings.Setting(ctx, key, true)
	if err != nil || string(last) == value {
		return err
	}

	if err := a.settings.SetSetting(ctx, key, []byte(value)); err != nil {
		return err
	}

	old, err := a.oldRecords(ctx, now)
	errs := []error{err}
	for _, key := range old {
		last, err := a.settings.Setting(ctx, key, true) // reread, in case the user has logged in since the scan
		if err == nil && len(last) > 0 && isOld(last, now) {
			err = a.settings.SetSetting(ctx, key, nil)
		}
		errs = append(errs, err)
	}

	return errors.Join(errs...)
}

// oldRecords returns the next batch of expired login record keys. It scans the catalog once a day, and returns up to
// maxRemovedRecords keys from that scan per call.
func (a *Authority) oldRecords(ctx context.Context, now time.Time) ([]string, error) {
	a.oldMu.Lock()
	isRead := a.oldAt == day(now)
	a.oldAt = day(now)
	a.oldMu.Unlock()

	var found []string
	if !isRead {
		records, err := a.settings.Settings(ctx, loginKeys, true)
		if err != nil {
			return nil, err
		}
		for key, last := range records {
			if isOld(last, now) {
				found = append(found, key)
			}
		}
	}

	a.oldMu.Lock()
	defer a.oldMu.Unlock()
	if !isRead {
		a.old = found
	}

	n := min(len(a.old), maxRemovedRecords)
	some := a.old[:n]
	a.old = a.old[n:]
	return some, nil
}

// isOld reports whether the date in last is more than loginRetention ago.
func isOld(last []byte, now time.Time) bool { return string(last) < day(now.Add(-loginRetention)) }

// day returns the day of t in UTC, such as "2026-01-31". Such strings sort chronologically.
func day(t time.Time) string { return t.UTC().Format(time.DateOnly) }

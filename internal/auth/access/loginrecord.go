package access

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"
	"unicode"

	"golang.org/x/sync/errgroup"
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
	// formerSuffix ends the value of a login record that belongs to a removed account whose name is in use again.
	formerSuffix = " (former account)"
	// parallelRecordWrites is the number of login records that are changed concurrently, so that Raft can batch them.
	parallelRecordWrites = 64
	// recordTimeout limits how long a login waits for its record to be written.
	recordTimeout = time.Second
	// recordRetry is the delay before a failed write of a login record is retried, or a written record is read again.
	recordRetry = time.Minute
	// maxRemovedRecords is the maximum number of expired login records that each login deletes. A login adds at most
	// one record, so expired records do not accumulate.
	maxRemovedRecords = 8
)

// ErrInvalidName means that a new user's name could be mistaken for another name, or change the text around it.
var ErrInvalidName = errors.New("the name must not contain control or invisible format characters")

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

// PrepareUsers must be called before the given users are added or changed. If a name has no account yet, it must be
// printable, or PrepareUsers returns ErrInvalidName. Existing accounts may predate that rule.
//
// The logins of a removed account then stop counting as uses of the new account with its name. UsersThrough still
// reports them, because their password may be in use elsewhere.
func (a *Authority) PrepareUsers(ctx context.Context, names []string) error {
	existing, err := a.settings.Settings(ctx, UserKeys, false)
	if err != nil {
		return err
	}

	isNew := map[string]bool{}
	for _, name := range names {
		if existing[UserKeys+name] != nil {
			continue
		}
		if strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsGraphic(r) }) {
			return fmt.Errorf("user %q: %w", name, ErrInvalidName)
		}
		isNew[name] = true
	}

	if len(isNew) == 0 {
		return nil
	}
	return a.markFormerLogins(ctx, isNew)
}

// markFormerLogins adds formerSuffix to the login records of the given users.
func (a *Authority) markFormerLogins(ctx context.Context, users map[string]bool) error {
	records, err := a.settings.Settings(ctx, loginKeys, false)
	if err != nil {
		return err
	}

	writes, ctx := errgroup.WithContext(ctx)
	writes.SetLimit(parallelRecordWrites)
	for key, value := range records {
		_, name, _ := strings.Cut(strings.TrimPrefix(key, loginKeys), "/")
		if users[name] && !isFormer(value) {
			writes.Go(func() error { return a.settings.SetSetting(ctx, key, []byte(string(value)+formerSuffix)) })
		}
	}
	return writes.Wait()
}

func isFormer(record []byte) bool { return strings.HasSuffix(string(record), formerSuffix) }

// recordLogin records in the catalog that user logged in through the given node, with the password that has the given
// hash. Each record is written at most once a day, unless the account is replaced.
//
// recordLogin waits for the write, so that the record exists before access is granted. It gives up after recordTimeout,
// because logins must work without a quorum. A later login retries the write.
func (a *Authority) recordLogin(ctx context.Context, node, user, hash string) {
	key := loginKeys + node + "/" + user
	now := time.Now()
	a.record(ctx, key+hash+day(now), key, day(now), now.Add(recordRetry))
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

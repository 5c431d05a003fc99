package rollout

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/farm/member"
	rolloutpb "github.com/pullonce/pullonce/proto/rollout"
)

// The removal log holds the removals that no longer fit in the plan. They never expire, because a host can return at
// any time. Each entry has a position, which is a time in the layout removalTime. Positions always increase, so a node
// needs to remember only the last position that it has applied.
const (
	// removalLogKeys is the prefix of the log's settings. The keys continue with the position, and each value is a
	// loggedRemoval. Like events, they are below RunningKeys, so that no release marks the catalog as written.
	removalLogKeys = state.RunningKeys + "~removed/"
	// removalLogEndKey is the setting in the plan that holds the log's last position, as a JSON string. Earlier
	// releases cannot decode it as a warm-up job and therefore ignore it.
	removalLogEndKey = state.WarmKeys + "-removal-log"
	// removalLogCursorKey is the key of the RemovalRecord that holds the last position that this node has applied.
	removalLogCursorKey = "log"
	// removalLogPageBytes is the size at which a page of the log ends.
	removalLogPageBytes = 128 << 10
)

// A loggedRemoval is the setting that stored a removal in the plan.
type loggedRemoval struct {
	Key   string          `json:"key"`
	Parts json.RawMessage `json:"parts"`
}

// parseRemovalLogEnd returns the position in the value of removalLogEndKey, or "" if the log is empty.
func parseRemovalLogEnd(value []byte) (position string) {
	_ = json.Unmarshal(value, &position)
	return position
}

// moveToRemovalLog returns the actions that move the given settings from the plan to the log. Their order ensures
// that an interrupted transaction loses no removal.
func moveToRemovalLog(v catalog.View, removals []catalog.Setting) (actions []catalog.Action) {
	position := time.Now().UTC()
	if end, _ := time.Parse(removalTime, parseRemovalLogEnd(v.Setting(removalLogEndKey))); end.After(position) {
		position = end // the previous leader's clock was ahead
	}

	for _, s := range removals {
		position = position.Add(time.Nanosecond)
		entry, _ := json.Marshal(loggedRemoval{s.Key, s.Value}) //nolint:errchkjson // recordRemoval wrote the value
		actions = append(actions,
			catalog.SetSetting{Key: removalLogKeys + position.Format(removalTime), Value: entry},
			catalog.SetSetting{Key: removalLogEndKey, Value: fmt.Appendf(nil, "%q", position.Format(removalTime))},
			catalog.SetSetting{Key: s.Key})
	}
	return actions
}

func (s *server) RemovalLog(
	_ context.Context, q *rolloutpb.RemovalLogRequest,
) (*rolloutpb.RemovalLogReply, error) {
	page := &rolloutpb.RemovalLogReply{}
	size := 0
	for entry := range s.deps.Catalog.Local().Settings(removalLogKeys, removalLogKeys+q.GetAfter()) {
		page.Removals = append(page.Removals, entry.Value)
		page.Last = strings.TrimPrefix(entry.Key, removalLogKeys)
		if size += len(entry.Value); size >= removalLogPageBytes {
			break
		}
	}
	return page, nil
}

// readRemovalLog returns the page of the log that follows the given position, and that page's last position. It tries
// each server, because a server may have an outdated catalog replica or run an earlier release.
func (cl *client) readRemovalLog(ctx context.Context, after string) (removals []removal, last string, _ error) {
	servers := slices.DeleteFunc(slices.Clone(cl.deps.Members.Members()), func(m member.Member) bool {
		return !m.Server || !m.Alive()
	})
	rand.Shuffle(len(servers), func(i, j int) { servers[i], servers[j] = servers[j], servers[i] })

	errs := []error{errors.New("no server has supplied the removal log")}
	for _, m := range servers {
		page, err := invoke(ctx, cl, m, callRemovalLog, &rolloutpb.RemovalLogRequest{After: after})
		if err == nil && page.GetLast() > after {
			return parseRemovalLog(page.GetRemovals()), page.GetLast(), nil
		}
		errs = append(errs, err)
	}
	return nil, "", errors.Join(errs...)
}

// parseRemovalLog decodes entries of the log. It skips those that it cannot read.
func parseRemovalLog(entries [][]byte) (removals []removal) {
	for _, raw := range entries {
		var entry loggedRemoval
		_ = json.Unmarshal(raw, &entry) // parseRemoval rejects an incomplete entry
		if r, ok := parseRemoval(catalog.Setting{Key: entry.Key, Value: entry.Parts}); ok {
			removals = append(removals, r)
		}
	}
	return removals
}

// applyRemovalLog applies the logged removals that this node has missed, up to the position end. If some of them fail,
// it still applies the others, and the next call repeats the failed removals.
func (s *server) applyRemovalLog(ctx context.Context, cl *client, end string) error {
	cursor, _, _ := s.deps.Store.Record(RemovalRecord, removalLogCursorKey) // without it, start from the beginning
	if string(cursor) == end {
		return nil
	}

	isComplete := true
	for position := string(cursor); position < end; {
		removals, last, err := cl.readRemovalLog(ctx, position)
		if err != nil {
			return err
		}
		isComplete = s.applyAllMissed(ctx, removals) && isComplete
		position = last
	}
	if !isComplete {
		return nil // applyAllMissed has logged the errors
	}

	// This moves the cursor back if the catalog has been restored or replaced.
	return s.deps.Store.PutRecord(RemovalRecord, removalLogCursorKey, []byte(end), time.Time{})
}

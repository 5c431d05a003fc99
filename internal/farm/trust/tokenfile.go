package trust

import (
	"bytes"
	"context"
	"errors"
	"io/fs"
	"log/slog"
	"os"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/sleep"
)

// tokenPoll is the time between two reads of the token file.
const tokenPoll = time.Second

// WatchToken blocks until the token file has another valid token than the one that this node runs with, and then reports true.
// It reports false when ctx ends.
func (t *Trust) WatchToken(ctx context.Context) bool {
	if t.cfg.Mode != Auto || t.cfg.TokenFile == "" || t.cfg.Token != "" {
		<-ctx.Done()
		return false
	}
	for sleep.For(ctx, tokenPoll) == nil {
		found := t.readTokenFile()
		if !found.IsZero() && !t.runsWith(found) {
			t.log.LogAttrs(ctx, slog.LevelInfo, "node restarts with another token", slog.String("token", found.String()))
			return true
		}
	}
	return false
}

// runsWith also recognizes the token of a member that has started while its token file was missing.
func (t *Trust) runsWith(found token.Token) bool {
	if !t.token.IsZero() {
		return found == t.token
	}
	if t.identity.SelfMade {
		return false // also for its own token, so that it stops waiting for one
	}
	if found.Farm() != t.identity.Farm || found.IsServer() != t.identity.Server {
		return false
	}
	return found.ID() == t.TokenID()
}

// readTokenFile returns the zero token unless the file has a valid one. An operator may delete the file of a member, so only
// a file with wrong content or permissions is an alarm.
func (t *Trust) readTokenFile() token.Token {
	if t.cfg.TokenFile == "" {
		return token.Token{}
	}
	raw, err := os.ReadFile(t.cfg.TokenFile)
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	var found token.Token
	if len(bytes.TrimSpace(raw)) > 0 {
		found, err = token.Parse(string(raw))
	}
	t.report(tokenFileAlarm, err)
	return found
}

package trust

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/token"
	"github.com/pullonce/pullonce/internal/support/sleep"
	"github.com/pullonce/pullonce/internal/support/textfile"
)

const tokenPollInterval = time.Second

// WatchToken blocks until the token file holds a valid token that differs from the one in use, and then returns true.
// It also returns true if a rotation has retired the node's only certificate. It returns false if ctx is done first.
func (t *Trust) WatchToken(ctx context.Context) bool {
	for sleep.For(ctx, tokenPollInterval) == nil {
		if t.rotation.lockedOut.Load() {
			t.log.LogAttrs(ctx, slog.LevelWarn,
				"restarting without a certificate, because the token rotation finished without this node")
			return true
		}
		if t.cfg.TokenFile == "" || t.cfg.Token != "" {
			continue
		}

		found := t.readTokenFile()
		if !found.IsZero() && !t.usesToken(found) {
			t.log.LogAttrs(ctx, slog.LevelInfo, "restarting with a new token",
				slog.String("token", found.String()))
			return true
		}
	}
	return false
}

// usesToken reports whether the given token is the one in use. An agent that started without a token compares against
// the token ID in its stored certificate.
func (t *Trust) usesToken(found token.Token) bool {
	if !t.token.IsZero() {
		return found == t.token
	}
	if t.identity.Server || found.IsServer() {
		return false // a server must restart to load the new token or delete a stored token
	}
	return found.Farm() == t.identity.Farm && found.ID() == t.TokenID()
}

// readTokenFile returns the token in the token file, or the zero Token if there is no valid token. A missing or empty
// file raises an alarm only on a server that was started with a token, because that server needs the token again to
// restart.
func (t *Trust) readTokenFile() token.Token {
	if t.cfg.TokenFile == "" {
		return token.Token{}
	}

	raw, err := textfile.Read(t.cfg.TokenFile)
	if errors.Is(err, fs.ErrNotExist) {
		err = nil
	}
	if errors.Is(err, fs.ErrPermission) {
		err = fmt.Errorf("%w: make the file readable by the node's user; "+
			"if you installed the package, run sudo systemctl reload p2pd", err)
	}

	var found token.Token
	if len(bytes.TrimSpace(raw)) > 0 {
		if found, err = token.Parse(string(raw)); err != nil {
			err = fmt.Errorf("the token is invalid; copy it into %s again: %w", t.cfg.TokenFile, err)
		} else if t.isRetired(found.Farm()) {
			found, err = token.Token{}, fmt.Errorf("%s: %w", t.cfg.TokenFile, ErrRetiredToken)
		}
	} else if err == nil && t.token.IsServer() {
		err = fmt.Errorf("%s contains no token, but this server needs one the next time it starts", t.cfg.TokenFile)
	}

	t.report(tokenFileAlarm, err)
	return found
}

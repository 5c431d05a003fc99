package node

import (
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust"
)

func TestANodeWaitsAfterARefusalOnlyUntilItHasAnotherToken(t *testing.T) {
	n := runNodeWith(t, trust.Auto)
	var tokens [2]trust.Token
	for i := range tokens {
		var err error
		if tokens[i], _, err = n.trust.CreateToken(t.Context(), time.Hour, 1, false); err != nil {
			t.Fatal(err)
		}
	}
	for token, want := range map[trust.Token]time.Duration{tokens[0]: refusedRetry, tokens[1]: joinRetry} {
		synctest.Test(t, func(t *testing.T) {
			cfg := Trust{TokenFile: filepath.Join(t.TempDir(), "token")}
			if err := os.WriteFile(cfg.TokenFile, []byte(token.Text()), 0o600); err != nil {
				t.Fatal(err)
			}
			start := time.Now()
			if cfg.awaitOtherToken(t.Context(), tokens[0], refusedRetry); time.Since(start) != want {
				t.Errorf("awaitOtherToken took %v; want %v", time.Since(start), want)
			}
		})
	}
}

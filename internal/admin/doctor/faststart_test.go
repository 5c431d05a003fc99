package doctor

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/engine"
	"github.com/pullonce/pullonce/internal/rollout/imageapi"
)

func TestInAPodTheReportOfP2pengineDecidesAboutFastStart(t *testing.T) {
	pod := []engine.Engine{engine.HostsDir(t.TempDir(), "")}
	if got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{}); len(got) > 0 {
		t.Errorf("without fast start: %v; want no result", got)
	}
	for mountError, want := range map[string]Level{"": OK, "no such device": Warning} {
		got := checkFastStart(t.Context(), pod, imageapi.EngineStatus{FastStart: true, MountError: mountError})
		if len(got) != 1 || got[0].Level != want || !strings.Contains(got[0].Text, mountError) {
			t.Errorf("with the mount error %q: %v; want %s, with that error", mountError, got, want)
		}
	}
}

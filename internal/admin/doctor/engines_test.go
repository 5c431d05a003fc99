package doctor

import (
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/engineconfig"
)

func TestOutdatedSettingsOfAnUnreachedRegistryNeedSetupFirst(t *testing.T) {
	unreached := []engineconfig.Unreached{{Registry: "quay.io", Fix: "add ca_file", NeedsSetup: true}}
	got := checkUnreached("docker", engineconfig.Mirror{Builtin: []string{"quay.io"}}, unreached)[0]
	if got.Level != Failed || !strings.HasPrefix(got.Hint, "run sudo p2pctl setup docker") {
		t.Errorf("checkUnreached = %+v; want a failure that advises setup first", got)
	}
}

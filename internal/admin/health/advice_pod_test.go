package health

import (
	"slices"
	"strings"
	"testing"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

// A chart that is installed again with fewer servers can cause either warning.
func TestAPodWithoutAQuorumLearnsHowToStartAfresh(t *testing.T) {
	for _, name := range []string{adminapi.WarnCatalog, adminapi.WarnQuorum} {
		i := slices.IndexFunc(warningKinds[:], func(k warningKind) bool { return k.name == name })
		got := Advise(adminapi.NodeStatus{InPod: true}, warningKinds[i].advice)
		if !strings.Contains(got, "restore --empty") {
			t.Errorf("the advice for %s in a pod = %q; want restore --empty", name, got)
		}
	}
}

package health_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/admin/adminapi"
)

func TestRotationDegradesFarmAfterOneDay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		host := func(id, ca string, r *adminapi.NodeRotation) testMember {
			return testMember{id: id, node: adminapi.NodeStatus{Trust: adminapi.NodeTrust{CA: ca, Rotation: r}}}
		}

		for age, wantDegraded := range map[time.Duration]bool{23 * time.Hour: false, 25 * time.Hour: true} {
			s := assess(
				host("a", "old", nil),
				host("b", "new", &adminapi.NodeRotation{Opened: time.Now(), HasCertificate: true}),
				host("c", "new", &adminapi.NodeRotation{Opened: time.Now().Add(-age)}))

			r := s.Trust.Rotation
			if r == nil || r.CA != "new" || !slices.Equal(r.Unswitched, []string{"a", "c"}) {
				t.Fatalf("rotation = %+v; want CA new, with a and c unswitched", r)
			}
			if len(s.Warnings) != 1 || s.Warnings[0].Kind != adminapi.WarnRotation || s.Degraded != wantDegraded {
				t.Errorf("after %v: warnings = %+v; want one about the rotation, degraded = %v",
					age, s.Warnings, wantDegraded)
			}
		}
	})
}

package trust

import (
	"slices"
	"testing"
)

func TestARevocationListsANodeThatJoinsAtThatMoment(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		token := farm.token(a, 10)
		if _, err := farm.joinAs("stolen", token); err != nil {
			t.Fatal(err)
		}
		reports := make(chan RevocationReport, 1)
		farm.beforeWrite(nodeKeysKey+"late", func() bool { return true }, func() {
			report, err := a.Revoke(t.Context(), "stolen")
			if err != nil {
				t.Error(err)
			}
			reports <- report
		})
		late := farm.open("late")
		_ = late.Join(t.Context(), token, []string{"a"}) // the key in the catalog is enough to get a certificate later
		if report := <-reports; !slices.ContainsFunc(report.Invited, func(n InvitedNode) bool { return n.ID == "late" }) {
			t.Errorf("Revoke() lists %v, and IsMember() = %t; want the node late in the list", report.Invited, late.IsMember())
		}
	})
}

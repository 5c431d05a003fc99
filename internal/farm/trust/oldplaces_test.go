package trust

import (
	"testing"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// v0.1.0 keeps the free places when it takes a node's trust away.
func TestAnOrdinaryMemberOfAnUpgradedFarmTakesNoFreePlace(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "stolen")[0]
		_, err := a.issuer.records.changeFarm(t.Context(), func(f *trustpb.FarmRecord, _ bool) (edit, error) {
			distrust(f, "stolen")
			f.Distrusted = append(f.Distrusted, "stolen")
			return put, nil
		})
		if err != nil {
			t.Fatal(err)
		}
		a.replica.publish(t.Context())
		if _, err := farm.joinAs("thief", farm.token(a, 1)); err != nil || a.IsTrusted("thief") {
			t.Errorf("Join() = %v, and IsTrusted() = %t; want an ordinary member", err, a.IsTrusted("thief"))
		}
		if err := a.SetTrustedPlaces(t.Context(), 2); err == nil {
			t.Error("SetTrustedPlaces(2) = nil; want an error, because no node could take the places")
		}
		if _, err := farm.joinAs("new", farm.trustedToken(a)); err != nil || !a.IsTrusted("new") {
			t.Errorf("Join() with a token for trusted nodes = %v, and IsTrusted() = %t; want a trusted node", err, a.IsTrusted("new"))
		}
	})
}

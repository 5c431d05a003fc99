package trust

import (
	"testing"

	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// v0.1.0 has kept the free places when it removed the trust of b. An ordinary member joins after the upgrade, and keeps its token.
func TestTrustingANodeAgainOpensNoFreePlace(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "b")[0]
		_, err := a.issuer.records.changeFarm(t.Context(), func(f *trustpb.FarmRecord, _ bool) (edit, error) {
			distrust(f, "b")
			f.Distrusted = append(f.Distrusted, "b")
			return put, nil
		})
		if err != nil {
			t.Fatal(err)
		}
		a.replica.publish(t.Context())
		token := farm.token(a, 2)
		if _, err := farm.joinAs("stolen", token); err != nil || a.IsTrusted("stolen") {
			t.Fatalf("Join() = %v, and IsTrusted() = %t; want an ordinary member", err, a.IsTrusted("stolen"))
		}
		if err := a.SetTrusted(t.Context(), "b", true); err != nil {
			t.Fatal(err)
		}
		if _, err := farm.joinAs("thief", token); err == nil && a.IsTrusted("thief") {
			t.Error("the token of an ordinary member has made another ID trusted")
		}
	})
}

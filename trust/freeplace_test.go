package trust

import "testing"

// The operator writes the token for a new host into trust.token_file on all hosts.
func TestATokenOnAnOrdinaryMemberTakesNoFreePlaceForTrustedNodes(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "b", "c", "stolen")[0]
		if err := a.SetTrusted(t.Context(), "stolen", false); err != nil {
			t.Fatal(err)
		}
		if err := farm.open("thief").Join(t.Context(), farm.token(a, 1), []string{"a"}); err == nil && a.IsTrusted("thief") {
			t.Error("a token without --trusted has made the thief trusted, in a farm with an ordinary member; want an ordinary member")
		}
	})
}

package trust

import (
	"slices"
	"testing"
	"time"
)

// Configuration management has put a newer token on the stolen host, which its node has never used.
func TestARevocationListsNodesThatJoinedWithAnUnusedTokenOfTheHost(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "stolen")[0]
		if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		since, token := time.Now(), farm.token(a, 10)
		thief, _ := farm.recordedJoin("thief", token)
		listed := a.joinedSince("stolen", since)
		if err := a.DeleteToken(t.Context(), token.ID()); err != nil {
			t.Fatal(err)
		}
		if c := connect(t, thief, a.Trust, "a"); c.acceptedError == nil && !slices.Contains(listed, "thief") {
			t.Errorf("after the documented steps, Server() accepts %s, and Revoke() has listed %v", c.acceptedID, listed)
		}
	})
}

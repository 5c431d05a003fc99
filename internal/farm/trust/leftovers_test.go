package trust

import (
	"errors"
	"slices"
	"testing"
	"time"
)

// Configuration management has put a newer token on the stolen host, which its node has never used. The farm cannot know that,
// so the operator has to look for the thief in p2pctl node ls.
func TestOnlyTheListOfNodesShowsWhoJoinedWithAnUnusedTokenOfARevokedHost(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a", "stolen")[0]
		if err := a.SetTrustedPlaces(t.Context(), 0); err != nil {
			t.Fatal(err)
		}
		since, token := time.Now(), farm.token(a, 10)
		thief, _ := farm.recordedJoin("thief", token)
		if listed := a.joinedSince("stolen", since); len(listed) > 0 {
			t.Errorf("Revoke() lists %v; want none, as docs/security.md says", listed)
		}
		if err := a.DeleteToken(t.Context(), token.ID()); err != nil {
			t.Fatal(err)
		}
		if _, err := farm.joinAs("later", token); !errors.Is(err, ErrBadToken) {
			t.Errorf("Join() after DeleteToken() = %v; want %v", err, ErrBadToken)
		}
		if joined, err := a.JoinedNodes(t.Context()); err != nil || !slices.Contains(joined, "thief") {
			t.Errorf("JoinedNodes() = %v, %v; want the thief among them", joined, err)
		}
		if _, err := a.Revoke(t.Context(), "thief"); err != nil {
			t.Fatal(err)
		}
		if c := connect(t, thief, a.Trust, "a"); c.acceptedError == nil {
			t.Errorf("after the documented steps, Server() accepts %s; want a refusal", c.acceptedID)
		}
	})
}

package farmtest

import (
	"fmt"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/test/testfarm"
)

// The voters can serve the plan without a leader, but a command must still wait for the election.
func TestCommandWaitsForElection(t *testing.T) {
	t.Parallel()
	for seed := range uint64(4) { // the duration of an election is random
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			testfarm.Test(t, func(t *testing.T) {
				f := testfarm.Start(t, testfarm.Options{Servers: 3, Seed: seed})
				testfarm.PutImage(t, f, 1, testfarm.Web, "stable", 2048)
				q := imageapi.Request{Images: []string{testfarm.WebStable}}
				leader := f.Nodes[0].Leader()
				admin := f.Others(leader)[0].Admin()
				_, err := admin.RunImageCommand(t.Context(), imageapi.SetPin, q)
				testfarm.NoError(t, err)
				time.Sleep(5 * time.Second) // let the followers apply the pin

				f.Kill(leader)
				if _, err := admin.RunImageCommand(t.Context(), imageapi.Unpin, q); err != nil {
					t.Errorf("unpin just after the leader was killed = %v; want nil", err)
				}
			})
		})
	}
}

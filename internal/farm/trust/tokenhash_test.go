package trust

import (
	"errors"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/trust/pki"
	trustpb "github.com/pullonce/pullonce/proto/trust"
)

// Replicas and backups of the catalog have this record, and every trusted node can read it. Its hash is the key of a join's MAC.
func TestTheRecordOfATokenLetsNodesJoinOnlyWhileTheTokenIsValid(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		steal := func() (id string, join func(node string) error) {
			id = farm.token(a, 1).ID()
			record, _, loadErr := load(t.Context(), a.issuer.records.catalog, tokenKeys+id, checkTokenRecord)
			return id, func(node string) error {
				key, keyErr := pki.NewKey()
				csr, err := pki.NewNodeRequest(node, key)
				if err := errors.Join(loadErr, keyErr, err); err != nil {
					t.Fatal(err)
				}
				join := &trustpb.Request_Join{Token: id, Csr: csr, Mac: tokenMAC(record.GetProof(), csr)}
				_, err = a.issuer.forward(t.Context(), &trustpb.Request{Kind: &trustpb.Request_Join_{Join: join}}, "")
				return err
			}
		}
		check := func(token string, err, want error) {
			t.Helper()
			if !errors.Is(err, want) {
				t.Errorf("a join with the record of %s token = %v; want %v", token, err, want)
			}
		}
		_, join := steal()
		check("a valid", join("first"), nil)
		check("a used", join("second"), ErrTokenUsedUp)

		id, join := steal()
		if err := a.DeleteToken(t.Context(), id); err != nil {
			t.Fatal(err)
		}
		check("a deleted", join("third"), ErrBadToken)

		_, join = steal()
		time.Sleep(time.Hour + time.Second)
		check("an expired", join("fourth"), ErrTokenExpired)
	})
}

package trust

import (
	"errors"
	"testing"

	trustpb "github.com/pullonce/pullonce/proto/trust"
	"github.com/pullonce/pullonce/trust/pki"
)

// Replicas and backups of the catalog have this record, and every trusted node can read it.
func TestTheRecordOfATokenLetsNoNodeJoin(t *testing.T) {
	withFarm(t, Config{}, func(t *testing.T, farm *virtualFarm) {
		a := farm.start(1, "a")[0]
		id := farm.trustedToken(a).ID()
		record, _, loadErr := load(t.Context(), a.issuer.records.catalog, tokenKeys+id, checkTokenRecord)
		key, keyErr := pki.NewKey()
		csr, err := pki.NewNodeRequest("thief", key)
		if err := errors.Join(loadErr, keyErr, err); err != nil {
			t.Fatal(err)
		}
		join := &trustpb.Request_Join{Token: id, Csr: csr, Mac: tokenMAC(record.GetProof(), csr)}
		if _, err := a.issuer.forward(t.Context(), &trustpb.Request{Kind: &trustpb.Request_Join_{Join: join}}, ""); err == nil {
			t.Errorf("a node has joined without the token's secret, and IsTrusted() = %t", a.IsTrusted("thief"))
		}
	})
}

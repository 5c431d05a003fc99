package trust

import (
	"testing"
	"time"
)

// manyRevokedBytes is the size of a farm's record that fillList has given more than manyRevoked entries.
const manyRevokedBytes = 30 << 10

func TestARevocationStaysWhileTheFarmKnowsTheKeyOfItsNode(t *testing.T) {
	cfg := Config{Lifetime: 10 * time.Hour, RenewGrace: 10 * time.Hour, Backdate: time.Hour}
	withFarm(t, cfg, func(t *testing.T, farm *virtualFarm) {
		all := farm.start(1, "a", "stolen")
		a, stolen := all[0], all[1]
		stolen.stop()
		revoke := func(id string) {
			if _, err := a.Revoke(t.Context(), id); err != nil {
				t.Fatal(err)
			}
		}
		revoke("stolen")
		time.Sleep(cfg.Lifetime + cfg.RenewGrace + 2*cfg.Backdate)
		farm.fillList(a, manyRevokedBytes, true)
		revoke("other")
		farm.setCatalogDown(true)
		if stolen.renewWithoutCertificate() == nil {
			t.Error("the revoked node gets a certificate while the catalog does not answer")
		}
		farm.setCatalogDown(false)
		time.Sleep(cfg.Lifetime)
		revoke("last")
		if a.IsRevoked("stolen") || stolen.renewWithoutCertificate() == nil {
			t.Errorf("after the end of the key, IsRevoked() = %t; want no entry and no certificate", a.IsRevoked("stolen"))
		}
	})
}

// The certificates of a company's PKI can last longer than Config.Lifetime.
func TestARevocationOfANodeWithFilesNeverEnds(t *testing.T) {
	withFarm(t, Config{Lifetime: time.Minute, RenewGrace: time.Minute, Backdate: time.Minute}, func(t *testing.T, farm *virtualFarm) {
		farm.startWithFiles("a", "stolen")
		a := farm.node("a")
		if _, err := a.Revoke(t.Context(), "stolen"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Minute)
		farm.fillList(a, manyRevokedBytes, false)
		if _, err := a.Revoke(t.Context(), "other"); err != nil {
			t.Fatal(err)
		}
		if c := connect(t, farm.node("stolen").Trust, a.Trust, "a"); c.acceptedError == nil {
			t.Error("Server() accepts the revoked node")
		}
	})
}

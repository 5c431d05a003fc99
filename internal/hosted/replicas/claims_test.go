package replicas

import (
	"errors"
	"testing"

	"github.com/pullonce/pullonce/internal/oci"
)

func TestARepairDoesNotRefundTheQuotaOfClaims(t *testing.T) {
	claims, d := newNoteClaims(), oci.FromBytes(oci.SHA256, nil)
	if err := claims.add(d, "mallory", maxClaimBytes); err != nil {
		t.Fatal(err)
	}
	r := &receiver{local: &localCopies{claims: claims}}
	if err := r.addNote(d, blobHead{repair: true, note: []byte("note")}, "mallory"); err != nil {
		t.Fatal(err)
	}
	if err := claims.add(oci.FromBytes(oci.SHA256, []byte("other")), "mallory", 1); !errors.Is(err, errManyClaims) {
		t.Errorf("add beyond the quota = %v; want %v", err, errManyClaims)
	}
}

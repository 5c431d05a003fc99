package tracker

import (
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/transfer/piece"
)

func TestUncheckedBytesAreNotOffered(t *testing.T) {
	const mib = 1 << 20
	synctest.Test(t, func(t *testing.T) {
		all := newTestFarm(t).nodes("a", "b")
		a, b := all[0], all[1]
		data := make([]byte, 4*mib)
		d := oci.FromBytes(oci.SHA256, data)
		list := piece.Issue(d, int64(len(data)), mib, "b")
		p, err := b.store.OpenPartial(list)
		if err != nil {
			t.Fatal(err)
		}
		defer p.Close()
		if err := p.WriteUnchecked(2*mib, data[2*mib:3*mib]); err != nil {
			t.Fatal(err)
		}
		found := a.locate(t.Context(), d, a.known.Others(), nil)
		if len(found) != 1 || found[0].hasAny() {
			t.Errorf("locate of a blob with unchecked bytes alone = %+v; want an answer of b that offers nothing", found)
		}
		if err := piece.NewHasher(list).Piece(data[:mib]); err != nil {
			t.Fatal(err)
		}
		if err := p.WritePiece(0, data[:mib]); err != nil {
			t.Fatal(err)
		}
		found = a.locate(t.Context(), d, a.known.Others(), nil)
		if len(found) != 1 || found[0].Have == nil || !found[0].Have.Has(0) || found[0].Have.Count() != 1 {
			t.Errorf("locate of a blob with one checked piece = %+v; want this piece of b", found)
		}
	})
}

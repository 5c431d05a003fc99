package replicas

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pullonce/pullonce/internal/oci"
	copiespb "github.com/pullonce/pullonce/proto/copies"
)

// A recovery believes the old note of a trusted node rather than the new notes of three ordinary members.
func TestANoteReachesTheAdditionalReplicaOnATrustedNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFarm(t, 0, nil, nil)
		all := f.build("pusher", "trusted", "a", "b", "c")
		f.distrust("a", "b", "c")
		f.setRing("trusted", "a", "b", "c")
		var seed uint64
		for slices.Contains(all["a"].View().Replicas(oci.FromBytes(oci.SHA256, data(seed, 100)), 3, nil), "trusted") {
			seed++
		}
		d := f.put(data(seed, 100), all["trusted"], all["a"], all["b"], all["c"])
		if err := all["pusher"].AddNote(t.Context(), d, []byte("deleted")); err != nil || string(all["trusted"].store.Note(d)) != "deleted" {
			t.Errorf("AddNote = %v, and the trusted node has the note %q; want the new one", err, all["trusted"].store.Note(d))
		}
		all["trusted"].disconnect()
		if err := all["pusher"].AddNote(t.Context(), d, []byte("pushed")); err != nil {
			t.Errorf("AddNote without the trusted node = %v; want nil", err)
		}
	})
}

// sendWithoutQuorum returns a farm without a quorum, its trusted node, and a blob that mallory has sent to that node.
// The catalog has the note "old" for the blob.
func sendWithoutQuorum(t *testing.T) (*farm, *node, oci.Digest) {
	t.Helper()
	f := newFarm(t, 0, nil, nil)
	a := f.build("a", "mallory")["a"]
	f.setRing("a")
	f.distrust("mallory")
	raw := data(1, 100)
	d := oci.FromBytes(oci.SHA256, raw)
	f.catalog.setSilent(true)
	f.catalog.setNote(d, "old")
	f.send(t, "a", raw)
	return f, a, d
}

// The image was deleted and collected. The only voter that answers has missed that, and still has its note.
func TestAMemberGetsNoTrustedNoteForItsBlobWithoutAQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, a, d := sendWithoutQuorum(t)
		q := &copiespb.AddNotesRequest{Items: []*copiespb.AddNotesRequest_Item{{Digest: d.String(), Note: []byte("claim")}}}
		if _, err := f.attacker("a").AddNotes(t.Context(), q); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * a.cfg.NotesEvery)
		if got := a.store.Note(d); len(got) > 0 || len(a.store.Claims(d)) != 1 {
			t.Errorf("without a quorum, the note is %q and the claims are %q; want only the claim", got, a.store.Claims(d))
		}
		f.catalog.setSilent(false)
		time.Sleep(3 * checkClaimsEvery)
		if got := a.store.Note(d); string(got) != "old" {
			t.Errorf("with a quorum, the note is %q; want that of the catalog", got)
		}
	})
}

// A node knows only in memory which blobs a member has brought.
func TestAfterARestartABlobOfAMemberGetsItsNoteWithoutAQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, a, d := sendWithoutQuorum(t)
		a.stop()
		a = a.restart()
		time.Sleep(2 * firstNotesRefresh)
		if got := a.store.Note(d); string(got) != "old" {
			t.Errorf("after the restart, the note is %q; want that of the catalog", got)
		}
	})
}

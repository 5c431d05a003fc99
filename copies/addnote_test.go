package copies

import (
	"slices"
	"testing"
	"testing/synctest"

	"github.com/pullonce/pullonce/oci"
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

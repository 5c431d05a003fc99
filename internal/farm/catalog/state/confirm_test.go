package state

import (
	"fmt"
	"math/rand/v2"
	"testing"
)

// forgedIndex is higher than that of any real command.
const forgedIndex = maxIndex

// One attacker may have two hosts.
func TestTwoMembersCannotForgeWhatIsRecovered(t *testing.T) {
	honest := []NoteEntry{asOf(copyAt("good", 3, claim("latest", 4), claim("v1", 4)), 4)}
	for name, forged := range map[string][]NoteEntry{
		"another image":          {copyAt("evil", forgedIndex, claim("latest", forgedIndex))},
		"a deleted tag":          {copyAt("good", 3, goneTag("latest", forgedIndex))},
		"a deleted manifest":     {goneCopy("good", forgedIndex)},
		"a note without tags":    {asOf(copyAt("good", 3), forgedIndex)},
		"another place of a tag": {asOf(copyAt("good", 3, claim("latest", forgedIndex)), 4), copyAt("evil", forgedIndex, baseTag("latest", forgedIndex))},
		"claims made twice":      {copyAt("evil", 9, claim("latest", 9)), copyAt("evil", 9, claim("latest", 9))},
		"other layers":           {{Repository: "app", Descriptor: honest[0].Descriptor, Index: forgedIndex, Blobs: []NoteBlob{{blob("evil"), 1}}}},
	} {
		for _, holders := range [][]NodeNotes{
			{{Node: "a", Trusted: true, Entries: honest}},
			{{Node: "b", Entries: honest}, {Node: "c", Entries: honest}, {Node: "d", Entries: honest}},
		} {
			v, r := Rebuild(append(holders, NodeNotes{Node: "mallory", Entries: forged}, NodeNotes{Node: "mallory", Entries: forged}, NodeNotes{Node: "eve", Entries: forged}), start)
			for _, tag := range []string{"latest", "v1"} {
				if got, ok := v.Tag("app", tag); !ok || got.Digest != blob("good") {
					t.Errorf("%s against %d holders: %s = %v, %v; want the good image", name, len(holders), tag, got, ok)
				}
			}
			if v.Holds(blob("evil")) || v.Index() > 1<<40 {
				t.Errorf("%s against %d holders: the catalog has what two members claim, or its index %d", name, len(holders), v.Index())
			}
			for _, u := range r.Unconfirmed {
				if u.Node != "mallory" && u.Node != "eve" {
					t.Errorf("%s: unconfirmed is %+v; want claims of mallory and eve only", name, u)
				}
			}
		}
	}
}

func TestMembersCannotForgeWhatATrustedNodeKnows(t *testing.T) {
	honest := []NoteEntry{asOf(copyAt("good", 3, claim("latest", 4)), 4)}
	for name, forged := range map[string]NoteEntry{
		"another image":       copyAt("evil", forgedIndex, claim("latest", forgedIndex)),
		"a deleted tag":       copyAt("good", 3, goneTag("latest", forgedIndex)),
		"a deleted manifest":  goneCopy("good", forgedIndex),
		"a note without tags": asOf(copyAt("good", 3), forgedIndex),
	} {
		nodes := []NodeNotes{{Node: "a", Trusted: true, Entries: honest}}
		for _, member := range []string{"eve", "mallory", "oscar", "trudy"} {
			nodes = append(nodes, NodeNotes{Node: member, Entries: []NoteEntry{forged}})
		}
		v, _ := Rebuild(nodes, start)
		if got, ok := v.Tag("app", "latest"); !ok || got.Digest != blob("good") {
			t.Errorf("%s: latest = %v, %v; want the good image", name, got, ok)
		}
	}
}

// The trusted node a has missed the deletion of the tag.
func TestAMemberRevivesNoDeletedTagFromAnOldNote(t *testing.T) {
	for name, forged := range map[string]NoteEntry{
		"in a complete list": asOf(copyAt("m", 3, claim("old", 4)), 8),
		"before its command": copyAt("m", 3, baseTag("old", 3)),
	} {
		v, _ := Rebuild([]NodeNotes{
			{Node: "a", Trusted: true, Entries: []NoteEntry{asOf(copyAt("m", 3, claim("old", 4)), 4)}},
			{Node: "b", Trusted: true, Entries: []NoteEntry{asOf(copyAt("m", 3), 8)}},
			{Node: "mallory", Entries: []NoteEntry{forged}},
		}, start)
		if got, ok := v.Tag("app", "old"); ok {
			t.Errorf("%s: the deleted tag = %v; want none", name, got)
		}
	}
}

func TestWhatOnlyOneMemberHasIsListed(t *testing.T) {
	only := copyAt("m", 3, claim("latest", 4))
	v, r := Rebuild([]NodeNotes{{Node: "b", Entries: []NoteEntry{only}}, {Node: "c", Entries: []NoteEntry{copyAt("n", 5, claim("v1", 6))}}}, start)
	want := []Unconfirmed{{"b", "app", blob("m"), ""}, {"b", "app", blob("m"), "latest"}, {"c", "app", blob("n"), ""}, {"c", "app", blob("n"), "v1"}}
	if fmt.Sprint(r.Unconfirmed) != fmt.Sprint(want) || !v.Empty() {
		t.Errorf("unconfirmed are %+v; want %+v and an empty catalog", r.Unconfirmed, want)
	}
}

func TestThreeMembersWithDifferentNotesConfirmWhatAllSay(t *testing.T) {
	before := copyAt("m", 7, baseTag("latest", 7)) // written before the command, which got index 8
	after := asOf(copyAt("m", 8, claim("latest", 8)), 8)
	v, r := Rebuild([]NodeNotes{{Node: "b", Entries: []NoteEntry{before}}, {Node: "c", Entries: []NoteEntry{after}}, {Node: "d", Entries: []NoteEntry{after}}}, start)
	if got, ok := v.Tag("app", "latest"); !ok || got.Digest != blob("m") || len(r.Unconfirmed) > 0 {
		t.Errorf("latest = %v, %v, unconfirmed %+v; want the manifest that all have", got, ok, r.Unconfirmed)
	}
}

func TestATrustedNodesNotesCountAsTheyAre(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 3))
		copies := MergeEntries(randomCopies(r, 1+r.IntN(6)), nil)
		confirmed, unconfirmed := confirm([]NodeNotes{{Node: "a", Trusted: true, Entries: copies}})
		if got, want := fmt.Sprint(MergeEntries(confirmed, nil)), fmt.Sprint(copies); got != want || len(unconfirmed) > 0 {
			t.Errorf("seed %d: confirmed are\n%s\nwant\n%s", seed, got, want)
		}
	}
}

// An attacker with a join token is three members. Notes with an index above maxIndex are invalid.
func TestMembersCannotUseUpTheIndexesOfARecoveredCatalog(t *testing.T) {
	nodes := []NodeNotes{{Node: "a", Trusted: true, Entries: []NoteEntry{copyAt("good", 3)}}}
	for _, member := range []string{"eve", "mallory", "trudy"} {
		nodes = append(nodes, NodeNotes{Node: member, Entries: []NoteEntry{asOf(copyAt("evil", forgedIndex, claim("evil", forgedIndex)), forgedIndex)}})
	}
	v, _ := Rebuild(nodes, start)
	if _, err := DecodeNote(EncodeNote(v.Replacing(nil).Note(blob("good")))); err != nil {
		t.Errorf("DecodeNote of a note of the recovered catalog = %v; want nil", err)
	}
}

func TestASecondRecoveryFindsTagsThatTheFirstOneHasMissed(t *testing.T) {
	nodes := []NodeNotes{{Node: "a", Trusted: true, Entries: []NoteEntry{copyAt("m", 3)}}}
	first, _ := Rebuild(nodes, start)
	nodes = append(nodes, NodeNotes{Node: "was off", Trusted: true, Entries: []NoteEntry{copyAt("m", 3, claim("late", 4))}})
	if _, r := Rebuild(append(nodes, first.NotesAbout(nodes, true)), start); r.Tags != 1 {
		t.Errorf("the second Rebuild = %+v; want 1 tag", r)
	}
}

// laggingReplica returns the state of a replica that has missed all changes after log index 5.
func laggingReplica(t *testing.T) View {
	s := newScript(t)
	for _, name := range []string{"first", "second"} {
		put := image("app", name)
		put.Tags = []string{name}
		s.must(put)
	}
	s.must(PutTag{Repository: "app", Tag: "latest", Digest: blob("first")})
	s.must(PutTag{Repository: "app", Tag: "again", Digest: blob("first")})
	s.must(DeleteTag{Repository: "app", Tag: "again"})
	return s.View()
}

// The trusted nodes that had these notes are lost.
func TestALaggingReplicaUndoesNoChangeThatThreeMembersKnow(t *testing.T) {
	var nodes []NodeNotes
	for _, member := range []string{"b", "c", "d"} {
		nodes = append(nodes, NodeNotes{Node: member, Entries: []NoteEntry{
			asOf(copyAt("first", 1, claim("first", 1)), 4), goneCopy("second", 6), copyAt("third", 7, claim("latest", 7), claim("again", 7)),
		}})
	}
	v, _ := Rebuild(append(nodes, laggingReplica(t).NotesAbout(nodes, false)), start)
	for tag, want := range map[string]string{"first": "first", "latest": "third", "again": "third"} {
		if got, _ := v.Tag("app", tag); got.Digest != blob(want) {
			t.Errorf("tag %s = %v; want the %s image", tag, got.Digest, want)
		}
	}
	if v.Holds(blob("second")) {
		t.Error("the deleted image is back")
	}
}

// The second image was deleted, and a garbage collection has removed its notes.
func TestAMemberRevivesNoDeletedImageFromALaggingReplica(t *testing.T) {
	nodes := []NodeNotes{
		{Node: "a", Trusted: true, Entries: []NoteEntry{copyAt("first", 1, claim("again", 4)), copyAt("third", 7)}},
		{Node: "mallory", Entries: []NoteEntry{copyAt("second", 2)}},
	}
	v, _ := Rebuild(append(nodes, laggingReplica(t).NotesAbout(nodes, false)), start)
	if got, ok := v.Tag("app", "second"); ok {
		t.Errorf("the tag of the deleted image = %v; want none", got.Digest)
	}
	if got, ok := v.Tag("app", "again"); ok {
		t.Errorf("the tag whose deletion the replica knows = %v; want none", got.Digest)
	}
}

// The trusted node has missed two changes of the first image, which the replica knows. The replica has missed a later push.
func TestALaterPushHidesNothingThatALaggingReplicaKnows(t *testing.T) {
	pushed := NoteTag{Name: "new", Index: 6, Base: true}
	nodes := []NodeNotes{{Node: "a", Trusted: true, Entries: []NoteEntry{copyAt("first", 6, claim("again", 4), pushed)}}}
	v, _ := Rebuild(append(nodes, laggingReplica(t).NotesAbout(nodes, false)), start)
	for tag, want := range map[string]bool{"first": true, "latest": true, "new": true, "again": false} {
		if _, got := v.Tag("app", tag); got != want {
			t.Errorf("the catalog has the tag %s: %t; want %t", tag, got, want)
		}
	}
}

func TestALaggingReplicaUndoesNoDeletionThatATrustedNodeKnows(t *testing.T) {
	nodes := []NodeNotes{{Node: "a", Trusted: true, Entries: []NoteEntry{asOf(copyAt("first", 1, claim("first", 1)), 7), goneCopy("second", 6)}}}
	v, r := Rebuild(append(nodes, laggingReplica(t).NotesAbout(nodes, false)), start)
	if r.Manifests != 1 || r.Tags != 1 {
		t.Errorf("Rebuild = %+v with the tags %v; want only the first image and its first tag", r, v.Tags("app", "", 10))
	}
}

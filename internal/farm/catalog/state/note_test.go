package state

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/oci"
	catalogpb "github.com/pullonce/pullonce/proto/catalog"
)

// copyAt returns an entry about a manifest in the repository app.
func copyAt(name string, index uint64, tags ...NoteTag) NoteEntry {
	return NoteEntry{
		Repository: "app", Descriptor: oci.Descriptor{MediaType: "m", Digest: blob(name), Size: 1}, Index: index,
		Blobs: []NoteBlob{{blob("layer of " + name), 3}}, Tags: tags,
	}
}

func claim(name string, index uint64) NoteTag { return NoteTag{Name: name, Index: index} }

func goneTag(name string, index uint64) NoteTag {
	return NoteTag{Name: name, Index: index, Gone: true}
}

func baseTag(name string, index uint64) NoteTag {
	return NoteTag{Name: name, Index: index, Base: true}
}

func asOf(c NoteEntry, index uint64) NoteEntry {
	c.AsOf = index
	return c
}

func goneCopy(name string, index uint64, tags ...NoteTag) NoteEntry {
	return NoteEntry{Repository: "app", Descriptor: oci.Descriptor{Digest: blob(name)}, Index: index, Gone: true, Tags: tags}
}

func TestTheLatestClaimIsMerged(t *testing.T) {
	for _, c := range []struct {
		name       string
		old, later NoteEntry
		want       []NoteTag
	}{
		{"later index", copyAt("m", 1, claim("t", 5)), copyAt("m", 1, claim("t", 7)), []NoteTag{claim("t", 7)}},
		{"other tags stay", copyAt("m", 1, claim("t", 5)), copyAt("m", 1, claim("u", 7)), []NoteTag{claim("t", 5), claim("u", 7)}},
		{"deleted later", copyAt("m", 1, claim("t", 5)), copyAt("m", 1, goneTag("t", 7)), []NoteTag{goneTag("t", 7)}},
		{"set again", copyAt("m", 1, claim("t", 9)), copyAt("m", 1, goneTag("t", 7)), []NoteTag{claim("t", 9)}},
		{"begun after", copyAt("m", 1, claim("t", 5)), copyAt("m", 1, baseTag("t", 5)), []NoteTag{baseTag("t", 5)}},
		{"confirmed", copyAt("m", 1, baseTag("t", 5)), copyAt("m", 1, claim("t", 6)), []NoteTag{claim("t", 6)}},
		{"moved away", copyAt("m", 1, claim("t", 5), claim("u", 9)), asOf(copyAt("m", 1), 8), []NoteTag{claim("u", 9)}},
		{"may yet come", copyAt("m", 1, baseTag("t", 5)), asOf(copyAt("m", 1), 8), []NoteTag{baseTag("t", 5)}},
		{"both whole", asOf(copyAt("m", 1, claim("t", 5)), 8), asOf(copyAt("m", 1, claim("t", 5)), 8), []NoteTag{claim("t", 5)}},
	} {
		for _, got := range [][]NoteEntry{MergeEntries([]NoteEntry{c.old}, []NoteEntry{c.later}), MergeEntries([]NoteEntry{c.later}, []NoteEntry{c.old})} {
			if len(got) != 1 || !slices.Equal(got[0].Tags, c.want) {
				t.Errorf("%s: MergeEntries = %+v; want tags %+v", c.name, got, c.want)
			}
		}
	}
	got := MergeEntries([]NoteEntry{goneCopy("m", 7)}, []NoteEntry{copyAt("m", 3)})
	if len(got) != 1 || !got[0].Gone || got[0].Index != 7 || !got[0].described() {
		t.Errorf("MergeEntries of a deletion and what it deleted = %+v; want it gone at 7", got)
	}
	if got = MergeEntries([]NoteEntry{goneCopy("m", 7)}, []NoteEntry{copyAt("m", 7)}); got[0].Gone {
		t.Errorf("MergeEntries of a deletion and a put that began then = %+v; want it there", got)
	}
}

// randomCopies are claims as they may lie about.
func randomCopies(r *rand.Rand, n int) []NoteEntry {
	var copies []NoteEntry
	for range n {
		c := copyAt(fmt.Sprint("m", r.IntN(3)), r.Uint64N(20))
		if r.IntN(4) == 0 {
			c.Gone = true
		}
		if r.IntN(2) == 0 {
			c.AsOf = max(c.Index, r.Uint64N(20))
		}
		c.Repository = fmt.Sprint("app", r.IntN(2))
		for i := range r.IntN(4) {
			c.Tags = append(c.Tags, NoteTag{fmt.Sprint("t", i), r.Uint64N(20), r.IntN(4) == 0, r.IntN(4) == 0})
		}
		copies = append(copies, c)
	}
	return copies
}

func TestMergingGivesTheSameInAnyOrderAndAgain(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 1))
		a, b := randomCopies(r, 1+r.IntN(4)), randomCopies(r, r.IntN(4))
		before := fmt.Sprint(a, b)
		ab, ba := MergeEntries(a, b), MergeEntries(b, a)
		if fmt.Sprint(a, b) != before {
			t.Fatalf("seed %d: MergeEntries changed what it was given", seed)
		}
		if !reflect.DeepEqual(ab, ba) {
			t.Errorf("seed %d: MergeEntries(a, b) = %+v; of (b, a) %+v", seed, ab, ba)
		}
		if again := MergeEntries(ab, b); !reflect.DeepEqual(again, ab) {
			t.Errorf("seed %d: merged again %+v; want %+v", seed, again, ab)
		}
	}
}

func TestNotesSurviveARoundTrip(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 2))
		copies := randomCopies(r, r.IntN(6))
		if len(copies) > 0 {
			copies[0].Subject, copies[0].Annotations = oci.FromBytes(oci.SHA512, nil), map[string]string{"a": "b"}
		}
		note := EncodeNote(copies)
		got, err := DecodeNote(note)
		if want := MergeEntries(copies, nil); err != nil || !(len(got) == 0 && len(want) == 0 || reflect.DeepEqual(got, want)) {
			t.Errorf("seed %d: DecodeNote = %+v, %v; want %+v", seed, got, err, want)
		}
		slices.Reverse(copies)
		if !slices.Equal(EncodeNote(copies), note) {
			t.Errorf("seed %d: another order gives another note", seed)
		}
	}
}

func TestALargeNoteKeepsItsFirstRepositoriesAndItsLatestTags(t *testing.T) {
	var many []NoteEntry
	for i := range 40_000 {
		c := copyAt("m", uint64(i+1), claim("t", uint64(i+1)))
		c.Repository = fmt.Sprintf("team-%d/service-with-a-name-%d", i, i)
		many = append(many, c)
	}
	one := copyAt("m", 1)
	for i := range 30_000 {
		one.Tags = append(one.Tags, claim(fmt.Sprintf("a-tag-with-a-name-that-is-not-short-%d", i), uint64(i+1)))
	}
	for _, copies := range [][]NoteEntry{many, {many[0], one}} {
		note := EncodeNote(copies)
		got, err := DecodeNote(note)
		if err != nil || len(note) > MaxNote || len(note) < MaxNote/4 {
			t.Fatalf("EncodeNote gives %d bytes, %v; want at most %d", len(note), err, MaxNote)
		}
		last := uint64(0)
		for _, c := range got {
			last = max(last, c.latest())
		}
		if !slices.ContainsFunc(got, func(c NoteEntry) bool { return c.Repository == many[0].Repository && len(c.Tags) == 1 }) {
			t.Errorf("%d later entries have pushed the first one out", len(copies)-1)
		}
		if last != uint64(max(len(got), len(copies[1].Tags))) {
			t.Errorf("the latest that a large note has is %d", last)
		}
	}
}

func TestMergedNotesKeepTheFieldsOfALaterRelease(t *testing.T) {
	want := []NoteEntry{copyAt("m", 1, claim("t", 2))}
	p := noteMessage(want)
	p.GetPlaces()[0].GetTags()[0].ProtoReflect().SetUnknown([]byte("\x7a\x05later")) // field 15
	newer := marshal(p)
	for name, note := range map[string][]byte{
		"stored": newer, "received": MergeNotes(EncodeNote(want), newer), "received twice": MergeNotes(newer, newer),
	} {
		want := want
		for i := range uint64(20) { // each note drops the tag before it
			next := []NoteEntry{asOf(copyAt("m", 1, claim(fmt.Sprint("t", i), 3+i)), 3+i)}
			note, want = MergeNotes(note, EncodeNote(next)), MergeEntries(want, next)
		}
		if got, err := DecodeNote(note); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s: DecodeNote = %v, %v; want %v", name, got, err, want)
		}
		if n := bytes.Count(note, newer); n != 1 {
			t.Errorf("%s: the result has the note of the later release %d times; want once", name, n)
		}
	}
}

func FuzzDecodeNote(f *testing.F) {
	r := rand.New(rand.NewPCG(1, 1))
	for range 5 {
		f.Add(EncodeNote(randomCopies(r, 5)))
	}
	f.Fuzz(func(t *testing.T, note []byte) {
		copies, err := DecodeNote(note)
		if err != nil {
			return
		}
		again := EncodeNote(copies)
		got, err := DecodeNote(again)
		if err != nil || len(again) < MaxNote/2 && !reflect.DeepEqual(got, copies) && len(copies) > 0 {
			t.Errorf("%#v is read again as %#v, %v", copies, got, err)
		}
		_, _ = Rebuild([]NodeNotes{{Trusted: true, Entries: copies}}, time.Now())
	})
}

func TestWhatIsRebuiltIsTheLatestOfAllThatCopiesSay(t *testing.T) {
	for _, c := range []struct {
		name   string
		copies []NoteEntry
		want   map[string]string // tag -> manifest
	}{
		{"moved", []NoteEntry{copyAt("a", 1, claim("t", 2)), copyAt("b", 3, claim("t", 4))}, map[string]string{"t": "b"}},
		{"deleted after it moved", []NoteEntry{copyAt("a", 1, claim("t", 2)), copyAt("b", 3, goneTag("t", 5))}, map[string]string{"t": ""}},
		{"set after it was deleted", []NoteEntry{copyAt("a", 1, claim("t", 6)), copyAt("b", 3, goneTag("t", 5))}, map[string]string{"t": "a"}},
		{"begun at an index", []NoteEntry{copyAt("a", 1, claim("t", 4)), copyAt("b", 3, baseTag("t", 4))}, map[string]string{"t": "b"}},
		{"begun before a later one", []NoteEntry{copyAt("a", 1, claim("t", 5)), copyAt("b", 3, baseTag("t", 4))}, map[string]string{"t": "a"}},
		{"a manifest deleted", []NoteEntry{copyAt("a", 1, claim("t", 4)), goneCopy("a", 5)}, map[string]string{"t": ""}},
		{
			"a manifest deleted, the tag moved before",
			[]NoteEntry{copyAt("a", 1, claim("t", 4)), copyAt("b", 3, claim("t", 5)), goneCopy("a", 6)},
			map[string]string{"t": "b"},
		},
		{"put again", []NoteEntry{copyAt("a", 7, claim("t", 7)), goneCopy("a", 5)}, map[string]string{"t": "a"}},
		{"put again, as a tag tells", []NoteEntry{copyAt("a", 1, claim("t", 9)), goneCopy("a", 5)}, map[string]string{"t": "a"}},
		{"a holder was away", []NoteEntry{copyAt("a", 1, claim("t", 2)), asOf(copyAt("a", 1, claim("u", 3)), 4)}, map[string]string{"t": "", "u": "a"}},
	} {
		v, _ := Rebuild([]NodeNotes{{Trusted: true, Entries: c.copies}}, start)
		for tag, want := range c.want {
			got, ok := v.Tag("app", tag)
			if ok != (want != "") || ok && got.Digest != blob(want) {
				t.Errorf("%s: tag %s = %v, %v; want %q", c.name, tag, got, ok, want)
			}
		}
		m := NewMachine()
		m.publish(v.s)
		if got, want := dump(restored(t, snapshotOf(t, m)).View().s), dump(v.s); got != want {
			t.Errorf("%s: restored:\n%s\nwant\n%s", c.name, got, want)
		}
		// What was rebuilt is described so that older claims count no more.
		for _, old := range c.copies {
			for _, now := range MergeEntries([]NoteEntry{old}, v.Note(old.Descriptor.Digest)) {
				for _, tag := range now.Tags {
					if at, ok := v.Tag("app", tag.Name); now.claims(tag) && !tag.Base && (!ok || at.Digest != old.Descriptor.Digest) {
						t.Errorf("%s: an old copy still claims %s: %+v", c.name, tag.Name, now)
					}
				}
			}
		}
	}
}

func TestAViewDescribesManifestsWithTheirTagsAndDeletions(t *testing.T) {
	s := newScript(t)
	for _, repository := range []string{"app", "other", "third"} {
		s.must(LinkBlob{repository, blob("layer"), 7})
		put := image(repository, "m", blob("layer"))
		put.Tags = []string{"1", "2"}
		s.must(put)
	}
	put := s.index
	s.must(image("app", "n"))
	s.must(PutTag{"app", "1", blob("n")})
	moved := s.index
	s.must(DeleteManifest{"other", blob("m")})
	gone := s.index
	got := s.View().Note(blob("m"))
	want := []NoteEntry{
		{Repository: "app", Index: 2, AsOf: moved, Tags: []NoteTag{claim("2", 2)}},
		{Repository: "other", Index: gone, AsOf: gone, Gone: true},
		{Repository: "third", Index: put, AsOf: put, Tags: []NoteTag{claim("1", put), claim("2", put)}},
	}
	for i := range want {
		want[i].Descriptor = image("app", "m").Descriptor
		want[i].Blobs = []NoteBlob{{blob("layer"), 7}}
		if want[i].Gone {
			want[i].Descriptor, want[i].Blobs = oci.Descriptor{Digest: blob("m")}, nil
		}
	}
	if got = MergeEntries(got, nil); fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("Note = %+v\nwant %+v", got, want)
	}
	again := restored(t, snapshotOf(t, s.Machine)).View().Note(blob("m"))
	if fmt.Sprint(MergeEntries(again, nil)) != fmt.Sprint(want) {
		t.Errorf("Note after a restart = %+v\nwant %+v", again, want)
	}
	s.must(LinkBlob{"other", blob("layer"), 7})
	s.must(image("other", "m", blob("layer")))
	if got := s.View().Note(blob("m")); len(got) != 3 || slices.ContainsFunc(got, func(c NoteEntry) bool { return c.Gone }) {
		t.Errorf("Note of what was put again = %+v; want none gone", got)
	}
	if got := s.View().Note(blob("layer")); len(got) != 0 {
		t.Errorf("Note of a layer = %+v; want none", got)
	}
}

func TestUnusedLinksComeInPages(t *testing.T) {
	s := newScript(t)
	for i := range 30 {
		s.must(LinkBlob{fmt.Sprint("app", i%3), blob(fmt.Sprint("b", i)), int64(i)})
	}
	s.must(image("app0", "m", blob("b0"), blob("b3")))
	limit := s.now
	s.must(LinkBlob{"app0", blob("b6"), 6}) // made anew
	got := map[oci.Digest]bool{}
	q := &catalogpb.Question{Kind: catalogpb.Question_KIND_UNUSED, Before: toNanos(limit), Count: 4}
	for pages := 0; ; pages++ {
		a, err := s.View().Answer(q)
		if err != nil || pages > 30 {
			t.Fatal(err, pages)
		}
		for _, l := range a.GetLinks() {
			d := oci.MustDigest(l.GetDigest())
			if got[d] {
				t.Errorf("%s comes twice", d)
			}
			got[d] = true
		}
		if a.GetNext() == nil {
			break
		}
		q.Repository, q.Digest = a.GetNext().GetRepository(), a.GetNext().GetDigest()
	}
	if len(got) != 27 || got[blob("b0")] || got[blob("b3")] || got[blob("b6")] {
		t.Errorf("%d links are unused; want 27", len(got))
	}
}

func TestATagCostsTheSameHoweverManyItsManifestHas(t *testing.T) {
	const tags, more = 25_000, 1000
	all := copyAt("m", 1)
	for i := range uint64(tags) {
		all.Tags = append(all.Tags, claim(fmt.Sprint("tag-", i), i+1))
	}
	long := EncodeNote([]NoteEntry{all})
	short := EncodeNote([]NoteEntry{copyAt("m", 1, claim("new", tags+1))})
	if got := testing.AllocsPerRun(10, func() { MergeNotes(long, short) }); got > 200 {
		t.Errorf("MergeNotes of a tag and a note with %d tags makes %v allocations; want a few", tags, got)
	}
	note := long
	for i := range uint64(more) {
		one := copyAt("m", 1, claim(fmt.Sprint("more-", i), tags+i+1))
		all.Tags = append(all.Tags, one.Tags...)
		note = MergeNotes(note, EncodeNote([]NoteEntry{one}))
	}
	want := MergeEntries([]NoteEntry{all}, nil)
	for _, n := range [][]byte{note, MergeNotes(nil, note), MergeNotes(short[:0], note)} {
		if got, err := DecodeNote(n); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("after %d more tags the note has %d entries, %v; want all %d tags", more, len(got), err, len(want[0].Tags))
		}
	}

	m := NewMachine()
	apply := func(a Action) {
		m.Apply(&raft.Log{Index: m.View().Index() + 1, Data: Command{start, a}.Marshal()})
	}
	apply(LinkBlob{"app", blob("layer"), 1})
	apply(image("app", "m", blob("layer")))
	d := image("app", "m", blob("layer")).Descriptor.Digest
	for i := range 100 {
		apply(PutTag{"app", fmt.Sprint("t", i), d})
	}
	a, err := m.View().Answer(&catalogpb.Question{Kind: catalogpb.Question_KIND_MANIFEST, Repository: "app", Digest: d.String()})
	if err != nil || !a.GetFound() || len(a.GetTags()) > 0 {
		t.Errorf("the answer about a manifest has %d tags, %v; want the manifest alone", len(a.GetTags()), err)
	}
}

func TestANoteThatIsHugeWithoutSharingIsRefused(t *testing.T) {
	c := copyAt("m", 1)
	c.Blobs = slices.Repeat(c.Blobs, 10_000)
	p := noteMessage([]NoteEntry{c})
	p.Places = slices.Repeat(p.GetPlaces(), 40_000)
	if raw := marshal(p); len(raw) > MaxNote || MergeNotes(nil, raw) != nil {
		t.Errorf("a note of %d bytes with 400 million blobs was merged; want it ignored", len(raw))
	}
}

func TestAFalseNoteThatCallsALayerAManifestLosesNoLayer(t *testing.T) {
	image := copyAt("m", 1, claim("t", 1))
	for _, listed := range [][]NoteBlob{nil, {{image.Descriptor.Digest, 1}}} {
		layer := copyAt("layer of m", 2)
		layer.Blobs = listed
		v, r := Rebuild([]NodeNotes{{Trusted: true, Entries: []NoteEntry{image, layer}}}, time.Now())
		if _, linked := v.Link("app", image.Blobs[0].Digest); !linked || r.Tags != 1 {
			t.Errorf("the layer is linked: %v, and %d tags are recovered; want true and 1", linked, r.Tags)
		}
	}
}

func TestAManifestThatIsPutTwiceStillFitsIntoASnapshot(t *testing.T) {
	s := newState()
	for index, want := range []error{nil, oci.ErrTooLarge} {
		put := PutManifest{Repository: "app", Descriptor: oci.Descriptor{Digest: blob("m")}}
		for i := range 10_000 {
			put.Optional = append(put.Optional, blob(fmt.Sprint(index, i)))
		}
		if err := s.apply(uint64(index+1), Command{Do: put}).Err; !errors.Is(err, want) {
			t.Errorf("put number %d = %v; want %v", index+1, err, want)
		}
	}
}

func TestRepositoriesUnderOnePathPushNoOthersOutOfANote(t *testing.T) {
	for name, flood := range map[string]struct{ repositories, tags int }{"small entries": {6000, 1}, "large entries": {25, 450}} {
		var all []NoteEntry
		add := func(prefix string, repositories, tags int) {
			for i := range repositories {
				c := copyAt("m", uint64(len(all)+1))
				c.Repository = fmt.Sprint(prefix, i)
				for k := range tags {
					c.Tags = append(c.Tags, claim(fmt.Sprintf("%0120d", k), c.Index))
				}
				all = append(all, c)
			}
		}
		add("team/earlier-", 100, 1)
		add("team/stolen/"+strings.Repeat("x", 100), flood.repositories, flood.tags)
		full := len(all)
		add("team/later-", 100, 1)
		add("other/later-", 100, 1)
		for how, note := range map[string][]byte{"encoded": EncodeNote(all), "merged": MergeNotes(EncodeNote(all[:full]), EncodeNote(all[full:]))} {
			got, err := DecodeNote(note)
			if err != nil || len(got) == len(all) {
				t.Fatalf("%s, %s: DecodeNote = %d entries, %v; want a shortened note", name, how, len(got), err)
			}
			got = slices.DeleteFunc(got, func(c NoteEntry) bool { return strings.HasPrefix(c.Repository, "team/stolen/") })
			if len(got) != 300 {
				t.Errorf("%s, %s: the note has %d other repositories; want 300", name, how, len(got))
			}
		}
	}
}

func TestAHugeEntryTakesNoTagsFromALargeOne(t *testing.T) {
	withTags := func(repository string, tags int) NoteEntry {
		c := copyAt("m", 1)
		c.Repository = repository
		for k := range tags {
			c.Tags = append(c.Tags, claim(fmt.Sprintf("%0120d", k), 1))
		}
		return c
	}
	got, err := DecodeNote(EncodeNote([]NoteEntry{withTags("app", 1000), withTags("stolen", 20_000)}))
	if err != nil || len(got) != 2 {
		t.Fatalf("DecodeNote = %d entries, %v; want 2", len(got), err)
	}
	if len(got[0].Tags) != 1000 {
		t.Errorf("the note has %d tags of app; want 1000", len(got[0].Tags))
	}
}

// The text of an error for each damaged part would take minutes to build, while an operator recovers the catalog.
func TestANoteWithManyDamagedPartsHasAShortError(t *testing.T) {
	part := marshal(&catalogpb.Note{Places: []*catalogpb.NotePlace{{}}})
	_, one := DecodeNote(marshal(&catalogpb.Note{Added: [][]byte{part}}))
	_, many := DecodeNote(marshal(&catalogpb.Note{Added: slices.Repeat([][]byte{part}, 1000)}))
	if !errors.Is(many, ErrNoteInvalid) || many.Error() != one.Error() {
		t.Errorf("DecodeNote = %.200v; want %v", many, one)
	}
}

// The note of a manifest may take a scan of all tags.
func TestAnAnswerHasFewerNotesWhenThereAreVeryManyTags(t *testing.T) {
	s, put := newState(), PutManifest{Repository: "stolen", Descriptor: oci.Descriptor{Digest: blob("tagged")}}
	for i := range 50_000 {
		put.Tags = append(put.Tags, fmt.Sprint(i))
	}
	s.apply(1, Command{Do: put})
	q := &catalogpb.Question{Kind: catalogpb.Question_KIND_NOTES, Digests: slices.Repeat([]string{blob("other").String()}, maxPage)}
	if a, err := (View{s}).Answer(q); err != nil || len(a.GetNotes()) == 0 || len(a.GetNotes()) > maxPage/2 {
		t.Errorf("Answer = %d notes, %v; want 1 to %d", len(a.GetNotes()), err, maxPage/2)
	}
}

package state

import (
	"errors"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/pullonce/pullonce/internal/oci"
)

// start is the initial time of a script's clock.
var start = time.Date(2030, 1, 2, 3, 4, 5, 0, time.UTC)

// A script applies commands to a Machine in sequence. Its clock advances by one second for each command.
type script struct {
	*Machine
	t     testing.TB
	index uint64
	now   time.Time
}

func newScript(t testing.TB) *script { return &script{NewMachine(), t, 0, start} }

// do validates an action and applies it as the next log entry.
func (s *script) do(a Action) Result {
	s.t.Helper()
	s.index++
	s.now = s.now.Add(time.Second)
	c := Command{s.now, a}
	if err := c.Check(); err != nil {
		s.t.Fatalf("Check(%+v) = %v; want nil", a, err)
	}
	return s.Apply(&raft.Log{Index: s.index, Type: raft.LogCommand, Data: c.Marshal()}).(Result)
}

// must applies an action and fails the test if it is rejected.
func (s *script) must(a Action) Result {
	s.t.Helper()
	r := s.do(a)
	if r.Err != nil {
		s.t.Fatalf("Apply(%+v) = %v; want nil", a, r.Err)
	}
	return r
}

func (s *script) wait(d time.Duration) { s.now = s.now.Add(d) }

// blob returns the SHA-256 digest of text.
func blob(text string) oci.Digest { return oci.FromBytes(oci.SHA256, []byte(text)) }

// image returns a PutManifest action for a manifest that references the given blobs.
func image(repository, name string, blobs ...oci.Digest) PutManifest {
	return PutManifest{
		Repository: repository,
		Descriptor: oci.Descriptor{MediaType: oci.MediaTypeOCIManifest, Digest: blob(name), Size: int64(len(name))},
		Blobs:      blobs,
	}
}

func tagNames(tags []Tag) []string {
	var list []string
	for _, t := range tags {
		list = append(list, t.Name)
	}
	return list
}

func TestPutManifestRequiresLinkedBlobs(t *testing.T) {
	s := newScript(t)
	s.must(AddRepoLink{"app", blob("config"), 6})
	s.must(AddRepoLink{"other", blob("layer"), 5})
	put := image("app", "m", blob("config"), blob("layer"), blob("layer"), blob("more"))
	put.Tags = []string{"1"}

	r := s.do(put)
	missing, ok := errors.AsType[*MissingError](r.Err)
	if !ok || missing.Repository != "app" || !slices.Equal(missing.Blobs, []oci.Digest{blob("layer"), blob("more")}) {
		t.Errorf(`PutManifest = %v; want a MissingError for blobs "layer" and "more" in repository app`, r.Err)
	}
	if v := s.View(); v.Holds(blob("m")) || len(v.Tags("app", "", 9)) > 0 || len(v.Repositories("", 9)) > 0 {
		t.Error("rejected PutManifest added a manifest, tag or repository; want no change")
	}

	s.must(AddRepoLink{"app", blob("layer"), 5})
	s.must(AddRepoLink{"app", blob("more"), 4})
	s.must(put)
	if tag, ok := s.View().Tag("app", "1"); !ok || tag.Digest != blob("m") || tag.Index != s.index {
		t.Errorf("Tag(app, 1) = %+v, %v; want manifest m at index %d", tag, ok, s.index)
	}
}

func TestPutManifestKeepsExistingBlobReferences(t *testing.T) {
	s := newScript(t)
	s.must(AddRepoLink{"app", blob("layer"), 5})
	s.must(image("app", "m", blob("layer")))
	s.must(image("app", "m")) // a user without delete permission could push this to try to drop the layer

	r := s.do(RemoveRepoLink{Repository: "app", Digest: blob("layer"), IfUnused: true})
	if !errors.Is(r.Err, ErrInUse) {
		t.Errorf("RemoveRepoLink(referenced layer) = %v; want %v", r.Err, ErrInUse)
	}

	s.must(DeleteManifest{"app", blob("m")})
	s.must(RemoveRepoLink{Repository: "app", Digest: blob("layer"), IfUnused: true})
}

func TestCheckRejectsInvalidRepositoryNames(t *testing.T) {
	for _, name := range []string{"", "Team/app", "team//app", "../app", "team/app/", "a b", "app\n"} {
		for _, do := range []Action{
			AddRepoLink{name, blob("layer"), 5},
			image(name, "m"),
			PutTag{name, "latest", blob("m")},
			DeleteTag{name, "latest"},
		} {
			if err := (Command{Do: do}).Check(); !errors.Is(err, ErrCommandInvalid) {
				t.Errorf("Check(%T) with repository %q = %v; want %v", do, name, err, ErrCommandInvalid)
			}
		}
	}
}

func TestPutManifestRequiresChildManifests(t *testing.T) {
	s := newScript(t)
	index := image("app", "index", blob("child"))
	s.must(image("elsewhere", "child"))
	r := s.do(index)
	if missing, ok := errors.AsType[*MissingError](r.Err); !ok || !slices.Equal(missing.Blobs, index.Blobs) {
		t.Errorf("PutManifest(index with a child in another repository) = %v; want a MissingError", r.Err)
	}

	s.must(image("app", "child"))
	s.must(index)
}

func TestApplyReturnsNotFoundForMissingObject(t *testing.T) {
	s := newScript(t)
	s.must(image("other", "m"))
	if r := s.do(PutTag{"app", "1", blob("m")}); !errors.Is(r.Err, oci.ErrNotFound) {
		t.Errorf("PutTag(manifest in another repository) = %v; want ErrNotFound", r.Err)
	}

	for _, action := range []Action{
		DeleteTag{"app", "1"},
		DeleteManifest{"app", blob("m")},
		RemoveRepoLink{Repository: "app", Digest: blob("m")},
		Unpin{"app"},
	} {
		if r := s.do(action); !errors.Is(r.Err, oci.ErrNotFound) || r.Index != s.index {
			t.Errorf("%T with a missing target = %+v; want ErrNotFound at index %d", action, r, s.index)
		}
	}
}

func TestTagsSortedAndPaginated(t *testing.T) {
	s := newScript(t)
	put := image("team/app", "m")
	put.Tags = []string{"v2", "v10", "V1", "_x", "latest", "v1", "v1.1", "v1-a", "0"}
	s.must(put)
	other := image("team/app-2", "m")
	other.Tags = []string{"a", "z"}
	s.must(other)
	s.must(image("team", "m"))

	want := []string{"0", "_x", "latest", "V1", "v1", "v1-a", "v1.1", "v10", "v2"}
	if got := tagNames(s.View().Tags("team/app", "", 100)); !slices.Equal(got, want) {
		t.Errorf("Tags = %q; want %q", got, want)
	}

	for n := 1; n <= len(want); n++ {
		var got []string
		for after := ""; ; {
			page := tagNames(s.View().Tags("team/app", after, n))
			if len(page) == 0 {
				break
			}
			got = append(got, page...)
			after = page[len(page)-1]
		}
		if !slices.Equal(got, want) {
			t.Errorf("Tags() with page size %d = %q; want %q", n, got, want)
		}
	}

	if got := tagNames(s.View().Tags("team/app", "v1-zzz", 2)); !slices.Equal(got, []string{"v1.1", "v10"}) {
		t.Errorf("Tags() starting after a nonexistent tag = %q; want [v1.1 v10]", got)
	}
	if got := s.View().Tags("team/app", "", 0); len(got) != 0 {
		t.Errorf("Tags() with limit 0 = %v; want no tags", got)
	}
}

func TestRepositoriesSortedAndPaginated(t *testing.T) {
	s := newScript(t)
	want := []string{"a", "a-b", "a/b", "a/b/c", "ab", "b"}
	for _, i := range []int{3, 0, 5, 2, 4, 1} {
		s.must(image(want[i], "m"))
		s.must(image(want[i], "n"))
	}
	s.must(AddRepoLink{"aa", blob("only a blob"), 1})

	var got []string
	for after := ""; ; {
		page := s.View().Repositories(after, 2)
		if len(page) == 0 {
			break
		}
		got = append(got, page...)
		after = page[len(page)-1]
	}
	if !slices.Equal(got, want) {
		t.Errorf("Repositories = %q; want %q", got, want)
	}

	if v := s.View(); !v.HasRepository("aa") || !v.HasRepository("a/b") || v.HasRepository("a/") {
		t.Errorf("HasRepository() for aa, a/b and a/ = %v, %v, %v; want true, true, false",
			v.HasRepository("aa"), v.HasRepository("a/b"), v.HasRepository("a/"))
	}
}

func TestDeleteManifestRemovesTags(t *testing.T) {
	s := newScript(t)
	m, n := image("app", "m"), image("app", "n")
	m.Tags = []string{"1", "3"}
	n.Tags = []string{"2", "4"}
	s.must(m)
	s.must(n)

	s.must(PutTag{"app", "4", blob("m")})
	s.must(PutTag{"app", "1", blob("n")})
	if got := s.View().TagsOf("app", blob("m")); !slices.Equal(got, []string{"3", "4"}) {
		t.Errorf("tags pointing to manifest m = %q; want [3 4]", got)
	}

	s.must(DeleteManifest{"app", blob("m")})
	v := s.View()
	if got := tagNames(v.Tags("app", "", 9)); !slices.Equal(got, []string{"1", "2"}) {
		t.Errorf("Tags() after DeleteManifest = %q; want [1 2]", got)
	}
	if _, ok := v.Manifest("app", blob("m")); ok || v.Holds(blob("m")) {
		t.Error("manifest still exists after DeleteManifest; want it removed")
	}
}

func TestReferrersFilteredByRepositoryAndType(t *testing.T) {
	s := newScript(t)
	addReferrer := func(repository, name, artifactType string) {
		put := image(repository, name)
		put.Subject = blob("subject")
		put.Descriptor.ArtifactType = artifactType
		put.Annotations = map[string]string{"name": name}
		s.must(put)
	}

	addReferrer("app", "sbom", "application/spdx")
	addReferrer("app", "signature", "application/sig")
	addReferrer("app", "other sbom", "application/spdx")
	addReferrer("else", "far", "application/spdx")

	for _, c := range []struct {
		artifactType string
		want         int
	}{{"", 3}, {"application/spdx", 2}, {"application/none", 0}} {
		got := s.View().Referrers("app", blob("subject"), c.artifactType)
		if len(got) != c.want || !slices.IsSortedFunc(got, func(a, b *Manifest) int {
			return compare(a.Descriptor.Digest, b.Descriptor.Digest)
		}) {
			t.Errorf("Referrers(type %q) returned %d manifests; want %d, sorted by digest",
				c.artifactType, len(got), c.want)
		}
		for _, m := range got {
			if blob(m.Annotations["name"]) != m.Descriptor.Digest {
				t.Errorf("referrer %s has name annotation %q; want the name that it was pushed with",
					m.Descriptor.Digest, m.Annotations["name"])
			}
		}
	}

	s.must(DeleteManifest{"app", blob("sbom")})
	if got := s.View().Referrers("app", blob("subject"), ""); len(got) != 2 {
		t.Errorf("Referrers() after DeleteManifest returned %d manifests; want 2", len(got))
	}
}

func TestBlobIsKeptUntilLastReferenceIsRemoved(t *testing.T) {
	s := newScript(t)
	s.must(AddRepoLink{"a", blob("x"), 1})
	s.must(AddRepoLink{"a", blob("x"), 1})
	s.must(AddRepoLink{"b", blob("x"), 1})
	s.must(image("c", "x"))

	steps := []Action{
		RemoveRepoLink{Repository: "a", Digest: blob("x")},
		RemoveRepoLink{Repository: "b", Digest: blob("x")},
		DeleteManifest{"c", blob("x")},
	}
	for _, step := range steps {
		if v := s.View(); !v.Holds(blob("x")) || v.Empty() {
			t.Errorf("blob is missing from the catalog before %+v; want it present", step)
		}
		s.must(step)
	}

	if v := s.View(); v.Holds(blob("x")) || !v.Empty() || v.Linked("a", blob("x")) {
		t.Error("blob is still in the catalog after its last reference was removed")
	}
}

func TestRemoveRepoLinkIfUnusedKeepsReferencedBlob(t *testing.T) {
	s := newScript(t)
	s.must(AddRepoLink{"app", blob("layer"), 5})
	s.must(image("app", "m", blob("layer")))

	removeIfUnused := RemoveRepoLink{Repository: "app", Digest: blob("layer"), IfUnused: true}
	if r := s.do(removeIfUnused); !errors.Is(r.Err, ErrInUse) {
		t.Errorf("unlinking a referenced blob with IfUnused set returned %v; want ErrInUse", r.Err)
	}

	s.must(RemoveRepoLink{Repository: "app", Digest: blob("layer")})
	if s.View().Linked("app", blob("layer")) {
		t.Error("blob is still linked after an unconditional RemoveRepoLink; want it unlinked")
	}

	s.must(AddRepoLink{"app", blob("layer"), 5})
	if r := s.do(removeIfUnused); !errors.Is(r.Err, ErrInUse) {
		t.Errorf("RemoveRepoLink(relinked blob) = %v; want ErrInUse", r.Err)
	}

	s.must(DeleteManifest{"app", blob("m")})
	s.must(removeIfUnused)
}

func TestRemoveRepoLinkRejectsStaleIndex(t *testing.T) {
	s := newScript(t)
	s.must(AddRepoLink{"app", blob("layer"), 5})
	old, _ := s.View().RepoLink("app", blob("layer"))
	s.must(AddRepoLink{"app", blob("layer"), 5})

	u := RemoveRepoLink{Repository: "app", Digest: blob("layer"), IfUnused: true, IfIndex: old.Index}
	if r := s.do(u); !errors.Is(r.Err, ErrChanged) {
		t.Errorf("unlinking a blob with an outdated index returned %v; want ErrChanged", r.Err)
	}

	link, _ := s.View().RepoLink("app", blob("layer"))
	u.IfIndex = link.Index
	s.must(u)
}

func TestPutManifestRetainsOptionalLayers(t *testing.T) {
	s := newScript(t)
	s.must(AddRepoLink{"app", blob("early"), 5})
	put := image("app", "m")
	put.Optional = []oci.Digest{blob("early"), blob("late"), blob("never")}
	s.must(put)
	s.must(AddRepoLink{"app", blob("late"), 4})

	for _, name := range []string{"early", "late"} {
		r := s.do(RemoveRepoLink{Repository: "app", Digest: blob(name), IfUnused: true})
		if !errors.Is(r.Err, ErrInUse) {
			t.Errorf("RemoveRepoLink(optional layer %q) = %v; want ErrInUse", name, r.Err)
		}
	}

	if s.View().Holds(blob("never")) {
		t.Error("catalog contains an optional layer that was never pushed; want it absent")
	}
}

package blobstore_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/pullonce/pullonce/internal/blobstore"
	"github.com/pullonce/pullonce/internal/blobstore/blobstoretest"
	"github.com/pullonce/pullonce/internal/oci"
)

func TestANoteIsStoredWithItsBlob(t *testing.T) {
	dir := t.TempDir()
	s, err := blobstore.Open(blobstore.Default(dir), quiet(t))
	if err != nil {
		t.Fatal(err)
	}
	data := blobstoretest.Data(1, 100_000)
	d := blobstoretest.Digest(data)
	if err := s.SetNotes(d, []byte("none"), nil); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("SetNotes on a blob that is not here = %v; want ErrNotFound", err)
	}
	first := pushed
	first.Note = []byte("first")
	if err := s.Put(t.Context(), d, data, first); err != nil {
		t.Fatal(err)
	}
	again := pushed
	again.Note = []byte("other")
	if err := s.Put(t.Context(), d, data, again); err != nil || string(s.Note(d)) != "first" {
		t.Errorf("Put of what is here = %v, note %q; want the first note", err, s.Note(d))
	}
	if err := s.SetNotes(d, make([]byte, blobstore.MaxNoteBytes+1), nil); !errors.Is(err, oci.ErrTooLarge) {
		t.Errorf("SetNotes of too much = %v; want ErrTooLarge", err)
	}
	second := bytes.Repeat([]byte{0, 255, '"'}, 300_000)
	if err := s.SetNotes(d, second, nil); err != nil {
		t.Fatal(err)
	}
	for _, lost := range []bool{false, true} {
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		if lost {
			if err := os.Remove(filepath.Join(dir, "index.db")); err != nil {
				t.Fatal(err)
			}
		}
		if s, err = blobstore.Open(blobstore.Default(dir), quiet(t)); err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(s.Note(d), second) {
			t.Errorf("index lost: %v: note of %d bytes; want %d", lost, len(s.Note(d)), len(second))
		}
	}
	t.Cleanup(func() { _ = s.Close() })
	if err := s.SetNotes(d, nil, nil); err != nil || s.Note(d) != nil {
		t.Errorf("SetNotes of nothing = %v, note %q; want none", err, s.Note(d))
	}
}

func TestMetadataKeepsTheFieldsOfALaterRelease(t *testing.T) {
	const later = `"later":{"a":[1,18446744073709551615]}`
	dir, data := t.TempDir(), blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	file := metadataFile(dir, d)
	change := func(do func(*blobstore.Store) error) []byte {
		s, err := blobstore.Open(blobstore.Default(dir), quiet(t))
		if err != nil {
			t.Fatal(err)
		}
		err = errors.Join(do(s), s.Close())
		raw, readErr := os.ReadFile(file)
		if err := errors.Join(err, readErr); err != nil {
			t.Fatal(err)
		}
		return raw
	}
	raw := change(func(s *blobstore.Store) error { return s.Put(t.Context(), d, data, pushed) })
	if err := os.WriteFile(file, append([]byte("{"+later+","), raw[1:]...), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, hosted := range []bool{false, true} { // the store reads the file first, and then its index
		got := string(change(func(s *blobstore.Store) error { return s.SetHosted(d, hosted) }))
		if strings.Count(got, later) != 1 || strings.Contains(got, `"hosted"`) != hosted {
			t.Errorf("metadata after SetHosted(%t) = %s; want that change, and %s once", hosted, got, later)
		}
	}
}

func TestSetNoteReportsAFullDisk(t *testing.T) {
	bad := &fault{err: syscall.ENOSPC, ops: "create", only: ".meta"}
	bad.off.Store(true)
	s := openFaulty(t, bad, nil)
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	if err := s.Put(t.Context(), d, data, pushed); err != nil {
		t.Fatal(err)
	}
	bad.off.Store(false)
	if err := s.SetNotes(d, []byte("note"), nil); !errors.Is(err, blobstore.ErrNotStored) || s.Note(d) != nil {
		t.Errorf("SetNotes = %v, note %q; want ErrNotStored and none", err, s.Note(d))
	}
}

func TestEachHostedSeesWhatIsHostedNow(t *testing.T) {
	s := openStore(t, nil)
	var digests []oci.Digest
	for k := range uint64(4) {
		data := blobstoretest.Data(k, 1000)
		o := blobstore.Origin{Repository: nginx}
		if k > 0 {
			o = pushed
		}
		if err := s.Put(t.Context(), blobstoretest.Digest(data), data, o); err != nil {
			t.Fatal(err)
		}
		digests = append(digests, blobstoretest.Digest(data))
	}
	want := func(digests ...oci.Digest) {
		t.Helper()
		var got []oci.Digest
		s.EachHosted(func(d oci.Digest, size int64) bool {
			if size != 1000 {
				t.Errorf("size of %s = %d; want 1000", d, size)
			}
			got = append(got, d)
			return true
		})
		order := func(a, b oci.Digest) int { return strings.Compare(a.String(), b.String()) }
		slices.SortFunc(got, order)
		digests = slices.SortedFunc(slices.Values(digests), order)
		if !slices.Equal(got, digests) {
			t.Errorf("hosted: %v; want %v", got, digests)
		}
	}
	want(digests[1:]...)
	before := s.HostedChanges()
	if err := errors.Join(s.SetHosted(digests[1], true), s.Link(nginx, digests[1])); err != nil || s.HostedChanges() != before {
		t.Errorf("what changed nothing counts as a change (%v)", err)
	}
	if err := errors.Join(s.SetHosted(digests[0], true), s.SetHosted(digests[1], false), s.Delete(digests[2])); err != nil {
		t.Fatal(err)
	}
	want(digests[0], digests[3])
	if s.HostedChanges() != before+3 {
		t.Errorf("%d changes; want 3", s.HostedChanges()-before)
	}
}

// TestALongNoteIsNotWrittenAgainForEachAddition adds to a long note, as each new tag of a manifest does. The disk fails for good
// after n operations, for every n. A store on the same files then has the last acknowledged note, or the one that was being written.
func TestALongNoteIsNotWrittenAgainForEachAddition(t *testing.T) {
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	base := t.TempDir()
	s := openDir(t, base, nil)
	first := pushed
	first.Note = bytes.Repeat([]byte("long "), 10_000)
	if err := errors.Join(s.Put(t.Context(), d, data, first), s.Close()); err != nil {
		t.Fatal(err)
	}
	for n := int64(0); ; n++ {
		dir := t.TempDir()
		if err := os.CopyFS(dir, os.DirFS(base)); err != nil {
			t.Fatal(err)
		}
		bad := &fault{err: syscall.EIO, ops: "create write sync rename"}
		bad.off.Store(true)
		s, err := blobstore.OpenFaulty(blobstore.Default(dir), quiet(t), bad.check)
		if err != nil {
			t.Fatal(err)
		}
		bad.skip.Store(n)
		bad.off.Store(false)
		acknowledged, claims := first.Note, map[string][]byte(nil)
		attempted := acknowledged
		for i := range 9 {
			attempted = append(bytes.Clone(acknowledged), byte('0'+i))
			if i == 4 {
				attempted = append([]byte("another "), acknowledged...)
			}
			claims = map[string][]byte{"node": attempted[:1]}
			if s.SetNotes(d, attempted, claims) != nil {
				break
			}
			acknowledged = attempted
		}
		_ = s.Close()
		if n%2 == 0 {
			if err := os.Remove(filepath.Join(dir, "index.db")); err != nil {
				t.Fatal(err)
			}
		}
		s = openDir(t, dir, nil)
		if got := s.Note(d); !bytes.Equal(got, acknowledged) && !bytes.Equal(got, attempted) {
			t.Errorf("stop after %d operations: note of %d bytes that ends with %q; want %q or %q", n, len(got), got[len(got)-9:], acknowledged[len(acknowledged)-9:], attempted[len(attempted)-9:])
		}
		if bad.hits.Load() == 0 {
			if got := s.Claims(d); string(got["node"]) != string(claims["node"]) {
				t.Errorf("claims: %q; want %q", got, claims)
			}
			return
		}
	}
}

func TestAnAdditionToALongNoteWritesNoMetadataFile(t *testing.T) {
	files := &fault{ops: "create", only: ".meta"} // counts, and fails nothing
	s := openFaulty(t, files, nil)
	data := blobstoretest.Data(1, 1000)
	d := blobstoretest.Digest(data)
	if err := s.Put(t.Context(), d, data, pushed); err != nil {
		t.Fatal(err)
	}
	note := bytes.Repeat([]byte("long "), 100_000)
	if err := s.SetNotes(d, note, nil); err != nil {
		t.Fatal(err)
	}
	before := files.hits.Load()
	for range 100 {
		note = append(bytes.Clone(note), " more"...)
		if err := s.SetNotes(d, note, nil); err != nil {
			t.Fatal(err)
		}
	}
	if got := files.hits.Load() - before; got != 0 || !bytes.Equal(s.Note(d), note) {
		t.Errorf("100 additions have written the metadata file %d times; want never", got)
	}
}

package hosted_test

import (
	"bytes"
	"errors"
	"testing"
	"time"

	"github.com/pullonce/pullonce/internal/farm/catalog/state"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/oci"
)

// The tag has moved, so the note of its earlier manifest still has it. The Registry does not run, so it sends no queued notes.
func TestTheRecoveryNotesHaveADeletionWhenItReturns(t *testing.T) {
	for name, remove := range map[string]func(*hosted.Registry, oci.Digest) error{
		"DeleteTag":      func(r *hosted.Registry, _ oci.Digest) error { return r.DeleteTag(t.Context(), app, "latest") },
		"DeleteManifest": func(r *hosted.Registry, d oci.Digest) error { return r.DeleteManifest(t.Context(), app, d) },
		"Remove": func(r *hosted.Registry, _ oci.Digest) error {
			_, err := r.Remove(t.Context(), oci.Image{Repository: app, Tag: "latest"})
			return err
		},
	} {
		r, f := newRegistry(t)
		first, second := manifestOf(t, pushBlob(t, r, "first"), "latest"), manifestOf(t, pushBlob(t, r, "second"), "latest")
		err := errors.Join(r.PutManifest(t.Context(), app, first), r.PutManifest(t.Context(), app, second), remove(r, second.Digest))
		entries, noteErr := state.DecodeNote(state.MergeNotes(f.store.Note(first.Digest), f.store.Note(second.Digest)))
		if err := errors.Join(err, noteErr); err != nil {
			t.Fatal(err)
		}
		v, _ := state.Rebuild([]state.NodeNotes{{Trusted: true, Entries: entries}}, time.Now())
		if tag, found := v.Tag(app.Path, "latest"); found {
			t.Errorf("after %s, a recovery finds %+v; want no tag", name, tag)
		}
		if _, found := v.Manifest(app.Path, second.Digest); found != (name == "DeleteTag") {
			t.Errorf("after %s, a recovery finds the manifest: %t; want %t", name, found, !found)
		}
	}
}

// A member delays the renewal of the replicas, for which the node reads the ring. On a trusted node, the link needs no right.
func TestAClientThatAsksForABlobUndoesNoDeletion(t *testing.T) {
	r, f := newRegistry(t)
	d := pushBlob(t, r, "secret").Digest
	f.onCall = func(string) {
		f.onCall = nil
		if err := r.DeleteBlob(t.Context(), app, d); err != nil {
			t.Error(err)
		}
	}
	_, _ = r.StatBlob(t.Context(), app, d)
	if _, err := r.ResolveBlob(t.Context(), app, d); !errors.Is(err, oci.ErrNotFound) {
		t.Errorf("ResolveBlob of the deleted blob = %v; want ErrNotFound", err)
	}
}

// The collection has begun before the restore, so it has not seen the pause. A member with many unused links can make it take minutes.
func TestACollectionEndsWhenTheCatalogIsReplaced(t *testing.T) {
	r, f := newRegistry(t)
	var backup bytes.Buffer
	if err := f.Backup(t.Context(), &backup); err != nil {
		t.Fatal(err)
	}
	pushBlob(t, r, "after the backup")
	f.onCall = func(string) {
		f.onCall = nil
		if err := f.Restore(t.Context(), &backup, true, hosted.CollectionPause()); err != nil {
			t.Error(err)
		}
	}
	if c, err := r.Collect(t.Context(), false); err == nil || len(c.Nodes) > 0 {
		t.Errorf("Collect = %+v, %v; want an error, and no node that collects", c, err)
	}
}

package hostedmodel

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// addDeletions inserts deletions into the story, each followed by faults, undos or erasures.
func (a *author) addDeletions() {
	for range 3 {
		at := 1 + a.random.IntN(len(a.story))
		var earlier []string
		for _, s := range a.story[:at] {
			if s.verb == "push" || s.verb == "import" {
				earlier = append(earlier, s.image)
			}
		}
		if len(earlier) == 0 {
			continue
		}

		image := a.recent(earlier)
		first := step{"rm", "", image, a.sometimes(crash)}
		if !isBase(image) && a.oneIn(2) {
			first.verb = "delete"
		}
		steps := []step{first}
		meanwhile := []step{{verb: "damage", image: image}, {verb: "prune"}, {verb: "readerrors"}, {verb: "erase"}}
		for _, s := range meanwhile {
			if a.oneIn(6) {
				steps = append(steps, s)
			}
		}
		a.story = slices.Insert(a.story, at, steps...)

		// The other steps of the story have deleted earlier images too.
		for _, s := range []step{{verb: "undo", image: image}, {verb: "undo", image: a.recent(earlier)}} {
			if a.oneIn(3) {
				s.verb = "erase"
			}
			s.options = a.sometimes(crash)
			a.story = slices.Insert(a.story, min(len(a.story), at+len(steps)+a.random.IntN(6)), s)
		}
	}
}

// deleteAsClient sends a DELETE request for a tag or an image.
func (w *world) deleteAsClient(s step) error {
	reference := s.tag
	if s.image != "" {
		reference = w.images[s.image].Digest.String()
	}
	r := w.agent.Request(w.t.Context(), http.MethodDelete, hostedRepository+"/manifests/"+reference)
	testfarm.NoError(w.t, r.Err)
	if r.Status != http.StatusAccepted {
		return fmt.Errorf("status %d: %s", r.Status, r.Body)
	}
	return nil
}

func (w *world) erase(s step) (err error) {
	if s.image == "" {
		_, err = w.command(imageapi.EraseDeleted, imageapi.Request{})
	} else {
		_, err = w.command(imageapi.Erase, w.request(s))
	}
	return err
}

// cutPower makes all servers lose what they have not synced, and starts them again.
func (w *world) cutPower() {
	servers := w.farm.Servers()
	w.farm.CutPower(servers...)
	for _, n := range servers {
		n.Start()
	}
	w.awaitRepairs()
}

// observeDeleted fills in v.deleted, v.missing and v.deletedTags.
func (w *world) observeDeleted(v *view) {
	list, err := w.command(imageapi.ListDeleted, imageapi.Request{})
	testfarm.NoError(w.t, err)

	v.deleted = map[string]bool{}
	v.missing = map[string]bool{}
	for _, d := range list.Deleted {
		image := w.nameOf(d.Name.Digest)
		if d.Missing {
			v.missing[image] = true
			continue
		}
		v.deleted[image] = true
		if d.Name.Tag != "" {
			v.deletedTags = append(v.deletedTags, step{tag: d.Name.Tag, image: image})
		}
	}
}

func isDeletion(s step) bool {
	return slices.Contains([]string{"rm", "delete", "prune", "erase"}, s.verb)
}

// checkDeletions checks properties 10 to 13.
func (w *world) checkDeletions(s step, refusal error, before, after view) {
	for _, image := range sorted(before.stored, before.deleted) {
		isKept := after.stored[image] || after.deleted[image] || after.deleted[ownerOf(image)] && !isBundle(image)
		isPartAgain := after.stored[ownerOf(image)] && (s.verb == "undo" || s.verb == "push")
		isErased := s.verb == "erase" && (s.image == ownerOf(image) || s.image == "" && !before.stored[image])
		if s.verb == "restore" && before.blocked[ownerOf(image)] {
			w.lost[ownerOf(image)] = true
		}
		isLost := w.lost[ownerOf(image)] || before.missing[ownerOf(image)] // its platforms are listed only with it
		if !isKept && !isPartAgain && !isErased && s.verb != "restore" && !isLost {
			w.errorf("property 10: %s is neither stored nor listed as deleted", image)
		}
		if isDeletion(s) && !after.stored[image] {
			w.gone[image] = true
		}
	}

	for _, image := range sorted(w.gone) {
		if after.stored[image] || after.stored[ownerOf(image)] {
			delete(w.gone, image)
		} else if !slices.Contains(w.published, image) {
			w.checkUnreadable(image, after)
		}
	}

	switch s.verb {
	case "undo":
		w.checkUndo(s, refusal, before, after)
	case "erase":
		w.checkErased(s, refusal, before, after)
	case "prune":
		for image := range w.undone {
			if before.stored[image] && !after.stored[image] {
				w.errorf("property 12: the prune removed %s, which was restored", image)
			}
		}
	case "restore":
		clear(w.undone) // an import counts as a new push
	}
}

// ownLayers returns the layer of each of an image's platforms that no other image has. It skips the platforms that are
// stored on their own.
func (w *world) ownLayers(image string, v view) (layers []oci.Digest) {
	for _, m := range w.images[image].Manifests() {
		if len(m.Layers) > 0 && !v.stored[w.names[m.Digest.String()]] {
			layers = append(layers, oci.MustDigest(m.Layers[len(m.Layers)-1].Digest.String()))
		}
	}
	return layers
}

// checkUnreadable checks property 11.
func (w *world) checkUnreadable(image string, v view) {
	paths := []string{"/manifests/" + w.images[image].Digest.String()}
	for _, d := range w.ownLayers(image, v) {
		paths = append(paths, "/blobs/"+d.String())
	}

	for _, path := range paths {
		r := w.agent.Request(w.t.Context(), http.MethodGet, repositoryOf(image)+path, testfarm.AcceptAll...)
		if r.Status == http.StatusOK {
			w.errorf("property 11: %s is deleted, but the agent serves %s", image, path)
		}
	}
}

// checkUndo checks property 12.
func (w *world) checkUndo(s step, refusal error, before, after view) {
	isDeleted := before.deleted[s.image] && !before.stored[s.image]
	if isDeleted && (refusal != nil) != before.blocked[s.image] {
		w.errorf("property 12: undo = %v; want a refusal only if %s is blocked", refusal, s.image)
	}
	if refusal != nil {
		return
	}

	if err := w.pull(s.image); err != nil || !after.stored[s.image] {
		w.errorf("property 12: %s was restored, but is not listed or cannot be pulled: %v", s.image, err)
	}
	for _, deleted := range before.deletedTags {
		isFree := before.tags[deleted.tag] == ""
		leftWithImage := deleted.image == s.image && w.lostTags[s.image] == deleted.tag
		if isFree && leftWithImage && after.tags[deleted.tag] != s.image {
			w.errorf("property 12: %s was restored without its tag %s", s.image, deleted.tag)
		}
	}
}

// checkErased checks property 13.
func (w *world) checkErased(s step, refusal error, before, after view) {
	erased := sorted(before.deleted)
	holders := w.farm.Servers()
	if s.image != "" {
		erased = []string{s.image}
		holders = w.farm.Nodes
	}
	isKeptWarm := strings.Contains(fmt.Sprint(refusal), "is kept warm")
	if refusal != nil && !isKeptWarm && before.deleted[s.image] && !before.stored[s.image] {
		w.errorf("property 13: erase = %v; want success", refusal)
	}
	if refusal != nil {
		return
	}

	for _, image := range erased {
		if after.deleted[image] || s.image != "" && after.stored[image] {
			w.errorf("property 13: %s was erased, but is still listed", image)
		}
		if after.stored[image] || after.stored[ownerOf(image)] { // only a tag or a signature was deleted
			continue
		}

		hasKeptTag := func(d step) bool { return d.image == ownerOf(image) && after.kept[d.tag] }
		if s.image == "" && (after.kept[ownerOf(image)] || slices.ContainsFunc(before.deletedTags, hasKeptTag)) {
			continue // the keep rule still holds a cached copy
		}

		for _, d := range w.ownLayers(image, after) {
			for _, n := range holders {
				if _, err := os.Stat(testfarm.BlobFile(n, d)); err == nil {
					w.errorf("property 13: %s was erased, but %s has its layer", image, n.Name())
				}
			}
		}
	}
}

// rememberDeletions updates the memory for properties 1, 5, 8 and 12.
func (w *world) rememberDeletions(s step, refusal error, before, after view) {
	for tag, image := range before.tags {
		if before.stored[image] && !after.stored[image] && !isSignatureTag(tag) {
			w.lostTags[image] = tag
		}
	}
	if s.verb == "delete" && refusal == nil && s.image != "" { // exception B
		for _, name := range changed(before.stored, after.stored) {
			if after.stored[name] {
				w.untagged = append(w.untagged, name)
				w.orphans[name] = true
			}
		}
	}
	if s.verb != "undo" || refusal != nil {
		return
	}

	w.undone[s.image] = true
	for _, deleted := range before.deletedTags {
		tag := deleted.tag
		if deleted.image != s.image || after.tags[tag] != s.image || slices.Contains(w.pushedTags, tag) {
			continue
		}

		// The tag regains its old position among the tags.
		w.pushedTags = slices.DeleteFunc(slices.Clone(w.everSet), func(other string) bool {
			return other != tag && !slices.Contains(w.pushedTags, other)
		})
		w.versions[tag] = append(without(w.versions[tag], s.image), s.image)
		delete(w.deletedTags, tag)
		if tag == baseTag {
			w.imported = s.image
		}
	}
}

package hostedmodel

import (
	"cmp"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"time"

	"github.com/pullonce/pullonce/test/hub"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A memory holds the facts from earlier steps that the properties need and that a view does not show.
type memory struct {
	pushedTags  []string        // tags that were set by a push, retag or import, most recently set last
	untagged    []string        // images that were pushed by digest and never had a tag, newest last
	imported    string          // the image that was last imported as baseTag
	removed     map[string]bool // images that the operator has removed
	deletedTags map[string]bool // formerly in pushedTags

	everSet  []string            // like pushedTags, but includes deleted tags
	versions map[string][]string // the images that each tag was set to, newest last

	gone     map[string]bool   // images that were deleted, and have not come back
	lost     map[string]bool   // blocked images, which a restore loses
	orphans  map[string]bool   // the platforms of an index that a client has deleted
	undone   map[string]bool   // images that were restored by an undo
	lostTags map[string]string // a tag that each image had when it was last deleted
}

// remember updates the memory after a step.
func (w *world) remember(s step, refusal error, before, after view) {
	for _, tag := range slices.Clone(w.pushedTags) {
		if after.tags[tag] == "" {
			w.pushedTags = without(w.pushedTags, tag)
			w.deletedTags[tag] = true
		}
	}

	w.rememberDeletions(s, refusal, before, after)

	setsTag := s.verb == "push" || s.verb == "retag" || s.verb == "import"
	switch {
	case refusal != nil && s.verb == "push":
		for _, platform := range w.images[s.image].Children { // exception B
			w.untagged = append(w.untagged, w.names[platform.Digest.String()])
		}
	case refusal != nil:
	case setsTag && s.tag == "":
		w.untagged = append(w.untagged, s.image)
	case setsTag:
		w.untagged = without(w.untagged, s.image)
		w.pushedTags = append(without(w.pushedTags, s.tag), s.tag)
		w.everSet = append(without(w.everSet, s.tag), s.tag)
		w.versions[s.tag] = append(without(w.versions[s.tag], s.image), s.image)
		delete(w.deletedTags, s.tag)
		if s.tag == baseTag {
			w.imported = s.image
		}
	case s.verb == "rm", s.verb == "delete", s.verb == "erase":
		if image := w.subjectOf(s, before); !after.stored[image] {
			w.removed[image] = true
		}
	}
}

func without(names []string, name string) []string {
	return slices.DeleteFunc(names, func(other string) bool { return other == name })
}

// check checks all properties that apply to a step.
func (w *world) check(s step, refusal error, before, after view) {
	s = asRestore(s)
	w.checkBlocks(after)
	w.checkDeletions(s, refusal, before, after)
	if isFault(s) { // property 9
		w.checkSideEffects(step{}, nil, before, after)
		w.checkPulls(w.neededImages(s, before, after))
		return
	}
	if s.verb != "prune" && s.verb != "restore" {
		w.checkOutcome(s, refusal, before, after)
		w.checkSideEffects(s, refusal, before, after)
		return
	}

	w.checkPinsAndTags(s, before, after)
	w.checkRollbackTargets(before, after)
	w.checkUntagged(before, after)
	w.checkBundles(before, after)
	w.checkVersions(before, after)
	w.checkPulls(w.neededImages(s, before, after))
}

// checkPinsAndTags checks property 1. checkPulls checks that a restore loses only blocked images.
func (w *world) checkPinsAndTags(s step, before, after view) {
	for _, tag := range changed(before.pins, after.pins) {
		isImported := isBase(tag) && before.stored[before.tags[tag]]
		if s.verb == "restore" && isImported && after.pins[tag] == before.tags[tag] { // exception C
			continue
		}
		w.errorf("property 1: the pin of %s changed from %q to %q", tag, before.pins[tag], after.pins[tag])
	}

	for _, tag := range changed(before.tags, after.tags) {
		mayBeDeleted := s.verb == "prune" && w.rulesAllowDeleting(tag, before, after)
		if after.tags[tag] != "" || !mayBeDeleted {
			w.errorf("property 1: the tag %s changed from %q to %q", tag, before.tags[tag], after.tags[tag])
		}
	}

	for _, name := range slices.Concat(changed(before.blocked, after.blocked), changed(before.kept, after.kept)) {
		w.errorf("property 1: the block or keep rule of %s changed", name)
	}
}

// rulesAllowDeleting reports whether docs/hosted.md allows a prune to delete a tag.
func (w *world) rulesAllowDeleting(tag string, before, after view) bool {
	image := before.tags[tag]
	switch {
	case isSignatureTag(tag):
		return !after.stored[ownerOf(image)]
	case !hasLimits(tag), before.pins[tag] != "":
		return false
	case before.kept[tag], before.kept[image], w.running[image]:
		return false
	}

	limited := slices.DeleteFunc(slices.Clone(w.pushedTags), func(tag string) bool { return !hasLimits(tag) })
	return !slices.Contains(newest(limited, keepTags), tag)
}

// hasLimits reports whether keepTags and keepDigests apply to a tag.
func hasLimits(tag string) bool { return tag != archiveTag && tag != baseTag }

func newest(names []string, n int) []string { return names[max(0, len(names)-n):] }

// neededImages returns the images that must be available after a prune, restore or fault, each with a reason.
func (w *world) neededImages(s step, before, after view) map[string]string {
	needed := map[string]string{}
	if s.verb == "restore" || isFault(s) {
		for image := range before.stored {
			needed[image] = "stored"
		}
	}

	// A tag or rollback target on Docker Hub is only cached, so the farm does not promise that it is available.
	for tag, image := range w.protectedTargets(before, after) {
		if before.stored[image] {
			needed[image] = "the rollback target of " + tag
		}
	}
	for tag, image := range after.tags {
		if before.stored[image] {
			needed[image] = "tagged as " + tag
		}
	}

	for image := range w.running {
		needed[image] = "running"
	}
	for name := range before.kept {
		if w.images[name] != nil {
			needed[name] = "kept"
		} else if image := before.tags[name]; image != "" {
			needed[image] = "kept as " + name
		}
	}
	for tag, image := range before.pins {
		needed[image] = "pinned as " + tag
	}

	maps.DeleteFunc(needed, func(image, _ string) bool { return before.blocked[image] || w.removed[image] })
	return needed
}

// checkPulls checks property 2.
func (w *world) checkPulls(needed map[string]string) {
	outage := w.farm.Hub.MustFault(hub.Fault{Do: hub.Refuse})
	w.emptyAgent()
	for _, image := range sorted(needed) {
		if err := w.pull(image); err != nil {
			w.errorf("property 2: %s is %s, but cannot be pulled: %v", image, needed[image], err)
		}
	}

	testfarm.NoError(w.t, w.farm.Hub.ClearFault(outage))
	time.Sleep(recoveryTime)
}

// protectedTargets returns the rollback targets that a prune or restore must keep, by tag.
func (w *world) protectedTargets(before, after view) map[string]string {
	targets := maps.Clone(before.targets)
	maps.DeleteFunc(targets, func(tag, _ string) bool {
		isDeletedNow := before.tags[tag] != "" && after.tags[tag] == ""
		return isDeletedNow || w.deletedTags[tag] // exception A
	})
	return targets
}

// checkRollbackTargets checks property 3.
func (w *world) checkRollbackTargets(before, after view) {
	for tag, image := range w.protectedTargets(before, after) {
		if after.targets[tag] != image {
			w.errorf("property 3: the rollback target of %s changed from %q to %q", tag, image, after.targets[tag])
		}
	}
}

// checkBlocks checks property 4.
func (w *world) checkBlocks(v view) {
	for image := range v.blocked {
		tags := slices.DeleteFunc(sorted(v.tags), func(tag string) bool { return v.tags[tag] != image })
		for _, reference := range append(tags, w.images[image].Digest.String()) {
			if w.getManifest(image, reference).Status == http.StatusOK {
				w.errorf("property 4: %s is blocked, but the agent serves %s", image, reference)
			}
		}
	}

	for tag, image := range v.targets {
		if v.blocked[image] {
			w.errorf("property 4: %s is blocked, but is the rollback target of %s", image, tag)
		}
	}
}

// checkUntagged checks property 5.
func (w *world) checkUntagged(before, after view) {
	counted := slices.DeleteFunc(slices.Clone(w.untagged), func(image string) bool {
		return !before.stored[image] || before.blocked[image]
	})
	for _, image := range newest(counted, keepDigests) {
		if !after.stored[image] && !w.orphans[image] {
			w.errorf("property 5: %s was deleted, but is among the newest %d of the untagged images %s",
				image, keepDigests, counted)
		}
	}
}

// checkBundles checks property 7.
func (w *world) checkBundles(before, after view) {
	for _, name := range changed(before.stored, after.stored) {
		if image := ownerOf(name); isBundle(name) && (isBase(image) || after.stored[image]) {
			w.errorf("property 7: %s was deleted, but its image exists", name)
		}
	}
}

// checkVersions checks property 8.
func (w *world) checkVersions(before, after view) {
	limited := slices.DeleteFunc(slices.Clone(w.everSet), func(tag string) bool { return !hasLimits(tag) })
	for _, tag := range newest(limited, keepTags) {
		counted := slices.DeleteFunc(slices.Clone(w.versions[tag]), func(image string) bool {
			return !before.stored[image] || before.blocked[image]
		})
		for _, image := range newest(counted, keepDigests) {
			if !after.stored[image] {
				w.errorf("property 8: %s was deleted, but is among the newest versions %s of %s", image, counted, tag)
			}
		}
	}
}

// checkSideEffects checks property 6.
func (w *world) checkSideEffects(s step, refusal error, before, after view) {
	named := w.namedBy(s, before, after)
	if refusal != nil {
		named = nil
	}
	report := func(what string, names []string) {
		for _, name := range names {
			if !named[ownerOf(name)] {
				w.errorf("property 6: the step changed the %s %s\nbefore: %+v\nafter:  %+v", what, name, before, after)
			}
		}
	}

	report("tag", changed(before.tags, after.tags))
	report("pin of", changed(before.pins, after.pins))
	report("block of", changed(before.blocked, after.blocked))
	report("keep rule of", changed(before.kept, after.kept))

	// A tag also gets another rollback target if the command removes or blocks the old target.
	report("rollback target of", slices.DeleteFunc(changed(before.targets, after.targets), func(tag string) bool {
		return named[before.targets[tag]] || s.verb == "undo" && named[after.targets[tag]]
	}))

	report("image", slices.DeleteFunc(changed(before.stored, after.stored), func(image string) bool {
		isPlatformOfPush := s.verb == "push" && image != s.image && ownerOf(image) == s.image
		return isPlatformOfPush // exception B
	}))
}

// namedBy returns the tags and images that a command may change.
func (w *world) namedBy(s step, before, after view) map[string]bool {
	named := map[string]bool{s.tag: true, s.image: true}
	switch s.verb {
	case "sign":
		named[w.signatureTag(s.image)] = true
	case "undo": // it must not move a tag that the farm already has
		for tag, image := range after.tags {
			if ownerOf(image) == s.image && !before.stored[before.tags[tag]] {
				named[tag] = true
			}
		}
		named[s.image] = true
	case "rm", "block", "delete", "erase":
		image := w.subjectOf(s, before)
		named[image] = true
		for tag, tagged := range before.tags {
			// Removing a tag can remove its image's signature, but no other tags.
			if ownerOf(tagged) == image && (s.image != "" || isSignatureTag(tag)) {
				named[tag] = true
			}
		}
	}
	return named
}

// subjectOf returns the image that a command applies to. For an imported tag, image rm removes the import even if the
// tag is pinned to an image on Docker Hub.
func (w *world) subjectOf(s step, before view) string {
	if s.tag == baseTag && before.stored[w.imported] && !before.stored[before.tags[baseTag]] {
		return w.imported
	}
	return cmp.Or(s.image, before.tags[s.tag])
}

// checkOutcome checks that a command has its intended effect. Otherwise, a farm that refused or ignored every command
// would have all properties.
func (w *world) checkOutcome(s step, refusal error, before, after view) {
	exists := func(image string) bool { return before.stored[image] || slices.Contains(w.published, image) }
	want := s.image
	var mustSucceed bool
	switch s.verb {
	case "push":
		mustSucceed = before.pins[s.tag] == "" && !before.blocked[want]
	case "import":
		mustSucceed = (before.tags[s.tag] == "" || s.has(replace)) && !before.blocked[want]
	case "deploy", "retag":
		mustSucceed = exists(want) && !before.blocked[want]
	case "rollback":
		want = before.targets[s.tag]
		mustSucceed = exists(want) || want != "" && !isBase(s.tag) // only hosted tags skip removed images
	case "unpin": // clients get the tag's newest version again, even if the farm was restored during the pin
		if isBase(s.tag) || !slices.Contains(w.pushedTags, s.tag) {
			return
		}
		if want = newest(w.versions[s.tag], 1)[0]; w.gone[want] && after.tags[s.tag] == "" {
			return // a client deleted that version while the pin hid it
		}
	case "block":
		for _, m := range w.images[s.image].Manifests() {
			if name := w.names[m.Digest.String()]; before.stored[s.image] && !after.blocked[name] {
				w.errorf("%s is not blocked; want a block for every platform", name)
			}
		}
		return
	default:
		return
	}

	if refusal != nil && mustSucceed {
		w.errorf("the step was refused: %v; want success", refusal)
	}
	if refusal == nil && s.tag != "" && after.tags[s.tag] != want {
		w.errorf("the tag %s resolves to %q; want %s", s.tag, after.tags[s.tag], want)
	}
}

// errorf fails the test with a message that has image names in place of digests.
func (w *world) errorf(format string, args ...any) {
	w.t.Helper()
	w.t.Error(w.withImageNames(fmt.Sprintf(format, args...)))
}

func (w *world) fatalf(format string, args ...any) {
	w.t.Helper()
	w.errorf(format, args...)
	w.t.FailNow()
}

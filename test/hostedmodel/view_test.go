package hostedmodel

import (
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
	"github.com/pullonce/pullonce/test/testfarm"
)

// A view is what clients and operators see between two steps. It refers to images by their names in the story.
type view struct {
	tags    map[string]string // the image that each tag resolves to, even if that image is blocked
	pins    map[string]string // the image that each tag is pinned to
	targets map[string]string // the image that p2pctl rollback would choose for each tag

	stored  map[string]bool // hosted and imported images that p2pctl image ls lists
	blocked map[string]bool // images and their platforms
	kept    map[string]bool // tags and images that have a keep rule

	deleted     map[string]bool // images that p2pctl image ls --deleted lists with their data
	missing     map[string]bool // deleted images whose data a restored backup lacked
	deletedTags []step          // the tags in that list, with their images
}

// observe returns the current view. Its requests count as pulls, which is why a prune waits first.
func (w *world) observe() view {
	v := view{
		tags:    map[string]string{},
		pins:    map[string]string{},
		targets: map[string]string{},
		stored:  map[string]bool{},
		blocked: map[string]bool{},
		kept:    map[string]bool{},
	}

	list, err := w.command(imageapi.List, imageapi.Request{})
	testfarm.NoError(w.t, err)
	for _, image := range list.Images {
		if image.Kind != imageapi.Cached {
			v.stored[w.nameOf(image.Name.Digest)] = true
		}
	}
	for _, pin := range list.Pins {
		v.pins[pin.Name.Tag] = w.nameOf(pin.Name.Digest)
	}
	for _, block := range list.Blocks {
		for _, d := range block.Digests() {
			v.blocked[w.nameOf(d)] = true
		}
	}
	for _, rule := range list.KeepRules {
		name := w.withImageNames(rule.Name)
		v.kept[name[strings.LastIndexAny(name, ":@")+1:]] = true
	}

	w.observeDeleted(&v)

	for _, tag := range sorted(w.tags) {
		if image := w.resolve(tag, v.blocked); image != "" {
			v.tags[tag] = image
		}
		if isSignatureTag(tag) {
			continue
		}
		if r, err := w.command(imageapi.Previous, w.request(step{tag: tag})); err == nil {
			v.targets[tag] = w.nameOf(r.Images[0].Name.Digest)
		}
	}
	return v
}

// resolve returns the image that a tag resolves to on the agent, or "" if the tag does not exist.
func (w *world) resolve(tag string, blocked map[string]bool) string {
	r := w.getManifest(tag, tag)
	switch r.Status {
	case http.StatusOK:
		return w.nameOf(testfarm.Sum256(r.Body))
	case http.StatusNotFound:
		return ""
	case http.StatusForbidden, http.StatusServiceUnavailable: // a blocked image is unavailable once a restore loses it
		for image := range blocked {
			if strings.Contains(string(r.Body), w.images[image].Digest.String()) {
				return image
			}
		}
	}
	w.fatalf("GET tag %s = %d %s; want an image, a block or 404", tag, r.Status, r.Body)
	return ""
}

func (w *world) nameOf(d oci.Digest) string {
	name, ok := w.names[d.String()]
	if !ok {
		w.fatalf("the farm returned the digest %s; want an image from the story", d)
	}
	return name
}

func isSignatureTag(tag string) bool { return strings.HasSuffix(tag, ".att") }

// ownerOf returns the image to which a platform or signature belongs. It returns other names unchanged.
func ownerOf(name string) string {
	owner, _, _ := strings.Cut(name, "/")
	return owner
}

// sorted returns the keys that occur in any of the maps.
func sorted[V any](all ...map[string]V) []string {
	var keys []string
	for _, m := range all {
		keys = slices.AppendSeq(keys, maps.Keys(m))
	}
	slices.Sort(keys)
	return slices.Compact(keys)
}

// changed returns the keys whose values differ between two maps.
func changed[V comparable](before, after map[string]V) []string {
	return slices.DeleteFunc(sorted(before, after), func(key string) bool { return before[key] == after[key] })
}

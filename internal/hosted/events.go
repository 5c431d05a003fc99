package hosted

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// newEvent returns an event for a change that this server accepts from a client, or makes by itself.
func (r *Registry) newEvent(ctx context.Context, action audit.Action, images ...oci.Image) audit.Event {
	e := audit.New(ctx, action, images...)
	e.Actor.Host = r.cfg.Name
	return e
}

// recordedPut returns put with the event for m, if m has one.
func (r *Registry) recordedPut(ctx context.Context, put catalog.PutManifest, as audit.Action) catalog.Action {
	if as == "" {
		return put
	}
	repo := nameOf(r.repository(put.Repository))
	return catalog.WithEvent(put, r.newEvent(ctx, as, withTags(repo, put.Descriptor.Digest, put.Tags)...))
}

// withTags returns the name of manifest d under each of the tags, or its name by digest if there are none.
func withTags(repo oci.Repository, d oci.Digest, tags []string) (names []oci.Image) {
	if len(tags) == 0 {
		tags = []string{""}
	}
	for _, tag := range tags {
		names = append(names, oci.Image{Repository: repo, Tag: tag, Digest: d})
	}
	return names
}

// deletedBy returns the tag, manifest or blob that an action deletes, and reports whether it deletes one.
func (r *Registry) deletedBy(action catalog.Action) (oci.Image, bool) {
	switch do := action.(type) {
	case catalog.DeleteTag:
		return oci.Image{Repository: nameOf(r.repository(do.Repository)), Tag: do.Tag}, true
	case catalog.DeleteManifest:
		return oci.Image{Repository: nameOf(r.repository(do.Repository)), Digest: do.Digest}, true
	case catalog.RemoveRepoLink:
		return oci.Image{Repository: nameOf(r.repository(do.Repository)), Digest: do.Digest}, !do.IfUnused
	}
	return oci.Image{}, false
}

// deletionEvent returns the event for a client's deletion. The leader completes its image; see View.Describe.
func (r *Registry) deletionEvent(ctx context.Context, action catalog.Action) audit.Event {
	image, _ := r.deletedBy(action)
	e := r.newEvent(ctx, audit.Delete, image)
	switch action.(type) {
	case catalog.DeleteTag:
		e.Reason = "only the tag"
	case catalog.RemoveRepoLink:
		e.Reason = "a blob"
	}
	return e
}

// A deletedName is a name that a transaction deletes.
type deletedName struct {
	oci.Image
	position int // of the action
}

// deletedNames returns what the actions delete. It omits a manifest if they also delete one of its tags.
func (r *Registry) deletedNames(v catalog.View, actions []catalog.Action) (names []deletedName) {
	named := map[oci.Digest]bool{}
	for i, action := range actions {
		image, ok := r.deletedBy(action)
		if do, isTag := action.(catalog.DeleteTag); isTag {
			t, _ := v.Tag(do.Repository, do.Tag)
			image.Digest = t.Digest
		}
		if ok && (image.Tag != "" || !named[image.Digest]) {
			named[image.Digest] = true
			names = append(names, deletedName{image, i})
		}
	}
	return names
}

// transactRemoval is like transact, but records an operator's removal of image. The event names everything that the
// actions delete, and is part of the first deletion. decide also sets *removed.
//
// A request is repeated with the same template e if the leader changes. The next attempt then extends the stored event.
// If it finds nothing to remove, transactRemoval sets *removed to the result of the earlier attempt.
func (r *Registry) transactRemoval(
	ctx context.Context, image oci.Image, e audit.Event, removed *[]oci.Image,
	decide func(catalog.View) ([]catalog.Action, error),
) error {
	return r.transact(ctx, func(v catalog.View) ([]catalog.Action, error) {
		e := e.Part(0, audit.Remove)
		isRetry := json.Unmarshal(v.Setting(catalog.PutEvent(e).Key), &e) == nil

		actions, err := decide(v)
		if isRetry && errors.Is(err, oci.ErrNotFound) {
			*removed, err = r.removedEarlier(v, e.Images)
		}
		if err != nil || len(actions) == 0 {
			return nil, err
		}

		names := r.deletedNames(v, actions)
		if len(names) == 0 { // only the pin of an import is removed
			names = []deletedName{{image, 0}}
		}

		isListed := map[oci.Image]bool{}
		for _, name := range e.Images {
			isListed[name] = true
			isListed[name.ByDigest()] = true
		}
		for _, name := range names {
			if !isListed[name.Image] {
				e.Images = append(e.Images, name.Image)
			}
		}

		first := names[0].position
		if i := slices.IndexFunc(actions[:first], isUnpin); i >= 0 {
			first = i
		}
		actions[first] = catalog.WithEvent(actions[first], e)
		return actions, nil
	})
}

// removedEarlier returns the tags and manifests that an earlier attempt has removed, given the names in its event. It
// returns imageapi.ErrRefused if that attempt ended after a manifest's last tag, but before the manifest itself.
func (r *Registry) removedEarlier(v catalog.View, names []oci.Image) (removed []oci.Image, _ error) {
	var manifests []oci.Image
	for _, name := range names {
		path := r.StorageOf(name.Repository).Path
		_, isLive := v.Manifest(path, name.Digest)
		hasDigest := func(t catalog.Tag) bool { return t.Digest == name.Digest }
		isLeftOver := isLive && len(readDeletions(v, deletionKeys(path, name.Digest))) > 0 &&
			!slices.ContainsFunc(v.Tags(path, "", math.MaxInt), hasDigest)
		if isLeftOver {
			return nil, fmt.Errorf("%w: a change of the catalog leader interrupted the removal: "+
				"complete it with p2pctl image rm %s", imageapi.ErrRefused, name.ByDigest())
		}

		if name.Tag != "" {
			removed = append(removed, name)
		}
		if !isLive && !slices.Contains(manifests, name.ByDigest()) {
			manifests = append(manifests, name.ByDigest())
		}
	}

	if len(removed)+len(manifests) == 0 {
		return nil, oci.ErrNotFound
	}
	return append(removed, manifests...), nil
}

func isUnpin(action catalog.Action) bool {
	_, ok := action.(catalog.Unpin)
	return ok
}

// withExpiries adds an event to each of the actions that deletes one of s's names, and returns the actions.
func (r *Registry) withExpiries(
	ctx context.Context, v catalog.View, s *selection, actions []catalog.Action,
) []catalog.Action {
	rules := s.rulesByDigest()
	for _, name := range r.deletedNames(v, actions) {
		rule := rules[name.Digest]
		if name.Tag != "" && name.TagSubject().IsZero() {
			rule = s.ruleFor(name.Tag)
		}

		e := audit.New(ctx, audit.Expire, name.Image).Because(rule.describe())
		actions[name.position] = catalog.WithEvent(actions[name.position], e)
	}
	return actions
}

// rulesByDigest returns the rule of each manifest's latest tag. Child manifests and signatures get their image's rule.
func (s *selection) rulesByDigest() map[oci.Digest]*Rule {
	rules := map[oci.Digest]*Rule{}
	for _, image := range slices.Backward(s.versions()) {
		parts := map[oci.Digest]bool{}
		s.markReachable(image.Digest, parts)
		for d := range parts {
			rules[d] = s.ruleFor(image.Tag)
		}
	}
	return rules
}

// describe returns the rule's settings as in the configuration file. r may be nil.
func (r *Rule) describe() string {
	if r == nil {
		return "no remaining image needs it"
	}

	settings := []string{"match: " + r.Match.String(), "tags: " + r.Tags}
	if r.KeepTags != KeepAll {
		settings = append(settings, fmt.Sprintf("keep_tags: %d", r.KeepTags))
	}
	if r.KeepDigests != KeepAll {
		settings = append(settings, fmt.Sprintf("keep_digests: %d", r.KeepDigests))
	}
	return "rule {" + strings.Join(settings, ", ") + "}"
}

// withEvent makes e part of the first action, or adds an action for e if there is none.
func withEvent(actions []catalog.Action, e audit.Event) []catalog.Action {
	if len(actions) == 0 {
		return []catalog.Action{catalog.PutEvent(e)}
	}
	actions[0] = catalog.WithEvent(actions[0], e)
	return actions
}

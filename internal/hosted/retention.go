package hosted

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math"
	"path"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/pullonce/pullonce/internal/audit"
	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/catalog/state"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// KeepAll disables the limit when used as Rule.KeepTags or Rule.KeepDigests.
const KeepAll = math.MaxInt

// keptPins is the number of digests that retention keeps from each tag's pin history: the deployed image and the
// rollback target.
const keptPins = 2

// A Rule is a retention policy for tags and their previous digests. The first rule that matches a tag applies. Anything
// that no rule matches is kept.
type Rule struct {
	Match auth.Pattern // matches repository paths, without the prefix
	// Tags is a path.Match pattern that selects tags. The default, "*", also matches images with no recorded tag.
	Tags string
	// KeepTags is the number of matching tags to retain per repository. The most recently set tags are retained.
	// Default KeepAll.
	KeepTags int
	// KeepDigests is the number of digests to retain per matching tag, including the current one. Blocked digests do
	// not count. Default KeepAll.
	KeepDigests int
	// KeepPushedWithin and KeepPulledWithin protect images that were pushed or pulled within the given duration,
	// regardless of the limits above. KeepPushedWithin defaults to 0 and KeepPulledWithin to 7 days.
	KeepPushedWithin, KeepPulledWithin time.Duration
}

// DefaultRule returns a rule that keeps everything. The caller must set Match.
func DefaultRule() Rule {
	return Rule{Tags: "*", KeepTags: KeepAll, KeepDigests: KeepAll, KeepPulledWithin: 7 * 24 * time.Hour}
}

func (r Rule) matches(repository, tag string) bool {
	ok, _ := path.Match(r.Tags, tag)
	return ok && r.Match.Match(repository)
}

// ruleIndex returns the index of the retention rule that applies to a tag, or -1.
func (c Config) ruleIndex(repository, tag string) int {
	return slices.IndexFunc(c.Retention, func(rule Rule) bool { return rule.matches(repository, tag) })
}

// pullPrecision returns the minimum interval between recorded pulls of a manifest.
func (c Config) pullPrecision() time.Duration {
	precision := maxPullPrecision
	for _, rule := range c.Retention {
		if rule.KeepPulledWithin > 0 {
			precision = min(precision, rule.KeepPulledWithin/10)
		}
	}
	return precision
}

// Retain applies the rules in Config.Retention and reports which tags and manifests it removed or kept. It also deletes
// outdated history records. Restore can undo the removals. If dryRun is true, nothing is changed.
//
// Retain must be called on the catalog leader. It processes each repository atomically with respect to pushes and pins.
// It returns imageapi.ErrRefused if CheckRules fails. After other errors, some removals may have been applied.
func (r *Registry) Retain(ctx context.Context, dryRun bool) (out imageapi.Retention, err error) {
	v, err := r.catalog.Content(ctx)
	if err != nil {
		return out, err
	}
	now, err := r.catalog.Now(ctx)
	if err != nil {
		return out, err
	}

	if err := r.CheckRules(v); err != nil {
		return out, fmt.Errorf("%w: %w", imageapi.ErrRefused, err)
	}

	everPushed := sync.OnceValue(func() map[oci.Digest]bool { return pushedDigests(v) })
	unused := sync.OnceValue(func() []bool { return r.cfg.unusedRules(v) })
	var decisions []imageapi.Decision
	for _, name := range v.Repositories("", math.MaxInt) {
		if _, isImport := oci.ImportedAt(name); isImport {
			continue
		}
		if !slices.ContainsFunc(r.cfg.Retention, func(rule Rule) bool { return rule.Match.Match(name) }) {
			continue
		}
		if err := ctx.Err(); err != nil {
			return out, err
		}

		s := r.selectKept(v, name, now, everPushed)
		if !dryRun && len(s.removal().actions())+len(s.firstPulls()) > 0 {
			unused := unused() // before the transaction, which blocks other writes
			err := r.transact(ctx, func(v catalog.View) ([]catalog.Action, error) {
				s = r.selectKept(v, name, now, everPushed)
				rm := s.removal()
				rm.doubt = func(tag string) *imageapi.Doubt { return r.cfg.doubt(name, tag, unused) }
				return append(r.withExpiries(ctx, v, s, r.undoably(v, rm)), s.firstPulls()...), nil
			})
			if err != nil {
				return out, err
			}
		}
		decisions = append(decisions, s.decisions...)
	}

	if !dryRun && len(oldRecords(v)) > 0 {
		err = r.transact(ctx, func(v catalog.View) ([]catalog.Action, error) { return oldRecords(v), nil })
	}

	return summarize(decisions), err
}

func (r *Registry) retainOnSchedule(ctx context.Context) {
	ctx = audit.WithActor(ctx, audit.Actor{Host: r.cfg.Name})
	if done, err := r.Retain(ctx, false); err != nil {
		r.log.Warn("cannot finish applying the retention rules", slog.Any("error", err))
	} else if done.Tags+done.Manifests > 0 {
		r.log.Info("removed hosted images according to the retention rules", slog.Int("tags", done.Tags),
			slog.Int("manifests", done.Manifests))
	}
}

// summarize counts the decisions and lists up to imageapi.MaxListed of them, removals first.
func summarize(decisions []imageapi.Decision) (out imageapi.Retention) {
	var removed, kept []imageapi.Decision
	for _, d := range decisions {
		switch {
		case !d.Remove:
			out.Kept++
			kept = append(kept, d)
		case d.Name.Tag != "":
			out.Tags++
			removed = append(removed, d)
		default:
			out.Manifests++
			removed = append(removed, d)
		}
	}

	out.Decisions = slices.Concat(removed, kept)[:min(len(decisions), imageapi.MaxListed)]
	return out
}

// A selection applies the retention rules to one repository.
type selection struct {
	*graph
	cfg            Config
	now            time.Time
	pushes         []pushRecord // newest first
	pushed, pulled map[oci.Digest]time.Time
	blocked        map[oci.Digest]bool // digests that are blocked in this repository

	keptTags    map[string]string // why each tag is retained
	removedTags []catalog.Tag
	decisions   []imageapi.Decision
}

// selectKept determines which tags and manifests to retain, without modifying the repository. everPushed returns
// the result of pushedDigests.
func (r *Registry) selectKept(
	v catalog.View, repository string, now time.Time, everPushed func() map[oci.Digest]bool,
) *selection {
	s := &selection{
		graph:    newGraph(v, r.repository(repository)),
		cfg:      r.cfg,
		now:      now,
		pushes:   readPushes(slices.Collect(v.Settings(pushKeyPrefix(repository), ""))),
		pushed:   map[oci.Digest]time.Time{},
		pulled:   map[oci.Digest]time.Time{},
		blocked:  blockedIn(v, r.repository(repository)),
		keptTags: map[string]string{},
	}

	// Ignore push and pull records that predate a manifest's last change, because they would make the manifest look
	// older than it is. Records can be out of date because they are written separately from manifests and tags.
	changed := map[oci.Digest]uint64{}
	for _, t := range slices.Backward(s.tags) {
		changed[t.Digest] = t.Index
	}
	for d, m := range s.byDigest {
		changed[d] = max(changed[d], m.Index)
	}

	for _, p := range slices.Backward(s.pushes) {
		if p.index > changed[p.Digest] {
			s.pushed[p.Digest] = p.Time
		}
	}
	for d := range s.byDigest {
		if pull, _ := v.SettingAt(pullKey(repository, d)); pull.Index > changed[d] || !s.pushed[d].IsZero() {
			s.pulled[d] = r.lastPull(v, repository, d)
		}
	}

	s.addRunning(v)
	s.keepPinned()
	s.keepTags()
	s.keepDeletedTags()
	for _, d := range s.warm {
		s.keep(d, "is warm or running")
	}
	s.keepRollbackTargets(v)
	s.keepOutsideReferrers(v, everPushed)
	s.keepDigests()
	s.keepParts()
	s.keepRestored()

	s.explain()
	return s
}

// blockedIn returns the digests that are blocked in repo.
func blockedIn(v catalog.View, repo oci.Repository) map[oci.Digest]bool {
	blocked := map[oci.Digest]bool{}
	for setting := range v.Settings(state.BlockKeys, "") {
		var b imageapi.Block
		if json.Unmarshal(setting.Value, &b) != nil {
			continue
		}
		for _, d := range b.Digests() {
			if b.Covers(oci.Image{Repository: repo, Digest: d}) {
				blocked[d] = true
			}
		}
	}
	return blocked
}

// isUsable reports whether a tag can be rolled back to d. The manifest must exist, and neither it nor any of its
// platforms may be blocked.
func (s *selection) isUsable(d oci.Digest) bool {
	m := s.byDigest[d]
	if m == nil || s.blocked[d] {
		return false
	}
	return !slices.ContainsFunc(m.Blobs, func(listed oci.Digest) bool { return s.blocked[listed] })
}

// ruleFor returns the first rule that matches tag, or nil. An empty tag stands for untagged images.
func (s *selection) ruleFor(tag string) *Rule {
	if i := s.cfg.ruleIndex(s.repo.Path, tag); i >= 0 {
		return &s.cfg.Retention[i]
	}
	return nil
}

// inUse returns the reason why manifest d is exempt from the rule's count limits, or "" if it is not exempt. rule may
// be nil.
func (s *selection) inUse(rule *Rule, d oci.Digest) string {
	pushed, pulled := s.pushed[d], s.pulled[d]
	switch {
	case rule == nil:
		return "no rule matches"
	case slices.Contains(s.warm, d):
		return "is warm or running"
	case pushed.IsZero() && pulled.IsZero():
		return "push time is unknown, so its age is measured from the first prune"
	case s.now.Sub(cmp.Or(pushed, pulled)) < rule.KeepPushedWithin:
		return "pushed recently"
	case rule.KeepPulledWithin > 0 && s.now.Sub(pulled) < rule.KeepPulledWithin+s.cfg.pullPrecision():
		return "pulled recently"
	}
	return ""
}

// keepTags applies the retention rules to the repository's tags. It records each retained tag in s.keptTags and marks
// its manifest as kept. It skips a signature tag if the signed manifest is in the repository, because the two are kept
// or deleted together.
func (s *selection) keepTags() {
	newer := map[*Rule]int{}
	for _, t := range s.tags {
		if s.byDigest[subjectOfTag(t)] != nil {
			continue
		}

		rule := s.ruleFor(t.Name)
		reason := s.inUse(rule, t.Digest)
		switch _, pinned := s.pins[t.Name]; {
		case pinned:
			reason = "pinned"
		case !subjectOfTag(t).IsZero():
			reason = "may belong to an image in another repository"
			rule = nil
		case rule != nil && rule.KeepTags == KeepAll:
			reason = "the rule has no keep_tags"
		case rule != nil && newer[rule] < rule.KeepTags:
			reason = fmt.Sprintf("one of the %d most recent tags", rule.KeepTags)
		}

		newer[rule]++
		if reason != "" {
			s.keptTags[t.Name] = reason
			s.keep(t.Digest, "has the tag "+t.Name)
		}
	}
}

// keepDeletedTags lets a deleted tag protect its remaining versions for as long as keep_tags would have retained the
// tag. Otherwise, removing a faulty image, which deletes its tag, would also remove the good versions before it.
// Deleted tags never displace existing tags.
func (s *selection) keepDeletedTags() {
	deleted := s.deletedTags()
	existing := slices.DeleteFunc(slices.Clone(s.tags), func(t catalog.Tag) bool { return !subjectOfTag(t).IsZero() })
	tags := slices.Concat(existing, deleted)
	slices.SortStableFunc(tags, func(a, b catalog.Tag) int { return cmp.Compare(b.Index, a.Index) })

	newer := map[*Rule]int{}
	for _, t := range tags {
		rule := s.ruleFor(t.Name)
		if isDeleted := t.Digest.IsZero(); isDeleted && rule != nil && newer[rule] < rule.KeepTags {
			s.keptTags[t.Name] = "was deleted recently"
		}
		newer[rule]++
	}
}

// deletedTags returns the tags that no longer exist but still have versions. Each has the log index of its last push,
// and no digest.
func (s *selection) deletedTags() (tags []catalog.Tag) {
	pending := map[string]bool{}
	for _, image := range s.versions() {
		pending[image.Tag] = true
	}
	for _, t := range s.tags {
		delete(pending, t.Name)
	}

	for _, p := range s.pushes {
		for _, name := range p.Tags {
			if pending[name] {
				delete(pending, name)
				tags = append(tags, catalog.Tag{Name: name, Index: p.index})
			}
		}
	}
	return tags
}

// keepRollbackTargets retains the last keptPins distinct, usable digests in each tag's pin history.
func (s *selection) keepRollbackTargets(v catalog.View) {
	prefix := state.PinHistoryKeys + s.repo.String() + ":"
	for setting := range v.Settings(prefix, "") {
		var history []imageapi.Push
		_ = json.Unmarshal(setting.Value, &history) // a rollback cannot use a corrupt history either

		kept := map[oci.Digest]bool{}
		for _, pin := range history {
			if len(kept) < keptPins && s.isUsable(pin.Digest) {
				kept[pin.Digest] = true
				s.keep(pin.Digest, "was recently pinned as "+strings.TrimPrefix(setting.Key, prefix))
			}
		}
	}
}

// keepOutsideReferrers retains untagged referrers whose subject is not in the repository, such as signatures in a
// COSIGN_REPOSITORY. The subject may be an upstream image, so the rules apply to a referrer only if its subject was
// pushed to the farm, and has been deleted for good.
func (s *selection) keepOutsideReferrers(v catalog.View, everPushed func() map[oci.Digest]bool) {
	for _, image := range s.versions() {
		subject := s.byDigest[image.Digest].Subject
		if image.Tag != "" || subject.IsZero() || s.byDigest[subject] != nil {
			continue
		}

		if v.Retains(subject) || !everPushed()[subject] {
			s.keep(image.Digest, "may belong to an image in another repository")
			s.isPart[image.Digest] = true // so that it does not count toward keep_digests
		}
	}
}

// keepDigests retains each tag's most recent digests, as well as older digests that are still in use.
func (s *selection) keepDigests() {
	newer := map[string]int{}
	for _, image := range s.versions() {
		rule := s.ruleFor(image.Tag)
		of := cmp.Or(image.Tag, "images without a tag")
		reason := s.inUse(rule, image.Digest)
		switch {
		case rule == nil:
		case image.Tag != "" && s.keptTags[image.Tag] == "" && rule.KeepTags != KeepAll: // tag is being removed
		case rule.KeepDigests == KeepAll:
			reason = "the rule for " + of + " has no keep_digests"
		case newer[image.Tag] < rule.KeepDigests:
			reason = fmt.Sprintf("one of the %d most recent digests of %s", rule.KeepDigests, of)
		}

		if s.isUsable(image.Digest) {
			newer[image.Tag]++
		}
		if reason != "" {
			s.keep(image.Digest, reason)
		}
	}
}

// versions returns the digests that each tag points to now or pointed to earlier, newest first. Top-level manifests
// with no recorded tag are included with an empty tag. Signatures come last among them, because cosign replaces a
// signature's manifest whenever it adds to it, and the old manifests must not displace images.
func (s *selection) versions() []oci.Image {
	var all []oci.Image
	seen := map[oci.Image]bool{}
	tagged := map[oci.Digest]bool{}
	isSignature := map[oci.Digest]bool{}
	add := func(tag string, d oci.Digest) {
		image := oci.Image{Tag: tag, Digest: d}
		if !image.TagSubject().IsZero() {
			isSignature[d] = true
		} else if !seen[image] && s.byDigest[d] != nil {
			seen[image] = true
			tagged[d] = true
			all = append(all, image)
		}
	}

	for _, t := range s.tags {
		add(t.Name, t.Digest)
	}
	for _, p := range s.pushes {
		for _, tag := range p.Tags {
			add(tag, p.Digest)
		}
	}

	for _, signatures := range []bool{false, true} {
		for _, m := range s.manifests {
			if d := m.Descriptor.Digest; !tagged[d] && !s.isPart[d] && isSignature[d] == signatures {
				add("", d)
			}
		}
	}

	return all
}

// keepParts retains child manifests and referrers that clients have recently pulled by digest. It also retains recently
// pushed untagged manifests, because their index may not have arrived yet.
func (s *selection) keepParts() {
	longest := &Rule{}
	for _, rule := range s.cfg.Retention {
		if rule.Match.Match(s.repo.Path) {
			longest.KeepPulledWithin = max(longest.KeepPulledWithin, rule.KeepPulledWithin)
		}
	}

	for _, m := range s.manifests {
		d := m.Descriptor.Digest
		if reason := s.inUse(longest, d); s.isPart[d] && reason != "" {
			s.keep(d, reason)
		}
	}

	for _, p := range s.pushes {
		if len(p.Tags) == 0 && s.now.Sub(p.Time) < s.cfg.Grace {
			s.keep(p.Digest, "pushed without a tag and still within the grace period (hosted.gc_grace)")
		}
	}
}

// keepRestored retains the tags and manifests that were restored within Config.UndoPeriod, so that the operator can
// correct the rules. It runs last, so that a dry run gives this reason only if the rules would remove the image.
func (s *selection) keepRestored() {
	reason := func(key string) string {
		until := s.restored[key].Add(s.cfg.UndoPeriod)
		if !s.now.Before(until) {
			return ""
		}
		return "was restored, but the rules will remove it after " + until.Format(time.RFC3339)
	}

	for _, t := range s.tags {
		isSignature := !subjectOfTag(t).IsZero()
		if why := reason(restoredTagKey(s.repo.Path, t.Name)); why != "" && !isSignature {
			s.keptTags[t.Name] = cmp.Or(s.keptTags[t.Name], why)
			s.keep(t.Digest, why)
		}
	}
	for _, m := range s.manifests {
		if why := reason(restoredManifestKey(s.repo.Path, m.Descriptor.Digest)); why != "" {
			s.keep(m.Descriptor.Digest, why)
		}
	}
}

// explain fills in s.removedTags and s.decisions.
func (s *selection) explain() {
	for _, t := range s.tags {
		reason := s.keptTags[t.Name]
		if subject := subjectOfTag(t); reason == "" && !subject.IsZero() {
			reason = s.kept[t.Digest]
		}
		if reason == "" {
			s.removedTags = append(s.removedTags, t)
		}
		s.decide(t.Name, t.Digest, reason)
	}

	for _, m := range s.manifests {
		s.decide("", m.Descriptor.Digest, s.kept[m.Descriptor.Digest])
	}
}

// decide records the decision for a tag or manifest. An empty reason means that it will be removed.
func (s *selection) decide(tag string, d oci.Digest, reason string) {
	s.decisions = append(s.decisions, imageapi.Decision{
		Name:   oci.Image{Repository: s.repo, Tag: tag, Digest: d},
		Remove: reason == "",
		Reason: cmp.Or(reason, "older than the images kept by the retention rule"),
	})
}

func (s *selection) removal() removal { return s.graph.removal(imageapi.ByRetention, s.removedTags) }

// firstPulls returns a pull record for each retained manifest of unknown age, so that its age is measured from now.
func (s *selection) firstPulls() (actions []catalog.Action) {
	for d := range s.kept {
		if s.pushed[d].IsZero() && s.pulled[d].IsZero() {
			actions = append(actions, pulledNow(pullKey(s.repo.Path, d)))
		}
	}
	return actions
}

package hosted

import (
	"fmt"
	"hash/crc32"
	"math"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/oci"
)

// RulesHash returns a hash of the retention rules, or 0 if there are none. Servers of different releases compare it, so
// the hashed text must not change for existing rules.
func (c Config) RulesHash() uint32 {
	var text []byte
	for _, r := range c.Retention {
		text = fmt.Appendln(text, r.Match, r.Tags, r.KeepTags, r.KeepDigests, r.KeepPushedWithin, r.KeepPulledWithin)
	}
	return crc32.ChecksumIEEE(text)
}

// CheckRules returns an error if applying this server's retention rules to v could remove images that the operator
// meant to keep, because a live server has other rules or a rule appears to be misspelled.
func (r *Registry) CheckRules(v catalog.View) error {
	return r.checkRules(v, func(image string) string { return image })
}

// RuleAlarm is like CheckRules, but its error names no image, so that any user may see it.
func (r *Registry) RuleAlarm(v catalog.View) error {
	return r.checkRules(v, func(string) string { return "one (see p2pctl image prune --dry-run)" })
}

func (r *Registry) checkRules(v catalog.View, describe func(image string) string) error {
	if err := r.checkServersAgree(); err != nil {
		return err
	}

	for i := range r.cfg.Retention {
		if image := r.cfg.missedBy(i, v); image != "" {
			return fmt.Errorf("hosted.retention is suspended, because rule %d matches no tag but resembles %s, "+
				"which a later rule may remove: write team/* for the repositories below team, and * instead of .*",
				i+1, describe(image))
		}
	}
	return nil
}

func (r *Registry) checkServersAgree() error {
	hash := r.cfg.RulesHash()
	self := r.cfg.Node
	var others []string
	for _, m := range r.members() {
		if m.ID == r.cfg.Node {
			self = m.Label()
		} else if m.Server && m.Alive() && m.Retention != hash {
			others = append(others, m.Label())
		}
	}
	if len(others) == 0 {
		return nil
	}

	slices.Sort(others)
	return fmt.Errorf("hosted.retention is suspended, because it differs between %s and %s: "+
		"restart all servers with the same rules and the same release", self, strings.Join(others, ", "))
}

// regexpWildcard matches ".*", unless it follows a digit or a wildcard, as in the globs v1.* and v*.*.
var regexpWildcard = regexp.MustCompile(`([^\d*?])\.\*`)

// missedBy returns an image that retention rule i was probably meant to protect from a later rule. Its author may have
// confused team with team/*, written a regular expression such as v.*, or used the wrong case. missedBy returns "" if
// the rule matches any tag. A rule that is merely unused is not reported, or operators would learn to delete it.
func (c Config) missedBy(i int, v catalog.View) (image string) {
	rule := c.Retention[i]
	base := strings.TrimSuffix(rule.Match.String(), "/*") + "/"
	intendedTags := strings.ToLower(regexpWildcard.ReplaceAllString(rule.Tags, "$1*"))
	isAtRisk := func(repository, tag string) bool {
		isIntended, _ := path.Match(intendedTags, strings.ToLower(tag))
		applied := c.ruleIndex(repository, tag)
		return isIntended && applied > i && c.Retention[applied].mayKeepLess(rule)
	}

	for _, repository := range v.Repositories("", math.MaxInt) {
		isNear := rule.Match.All || strings.HasPrefix(repository+"/", base)
		if _, isImport := oci.ImportedAt(repository); isImport || !isNear {
			continue
		}
		if rule.matches(repository, "") { // the rule applies to all images, including untagged images
			return ""
		}

		if image == "" && isAtRisk(repository, "") {
			image = untaggedImage(newGraph(v, oci.Repository{Upstream: c.Prefix, Path: repository}))
		}

		for _, t := range v.Tags(repository, "", math.MaxInt) {
			if rule.matches(repository, t.Name) {
				return ""
			}
			if isAtRisk(repository, t.Name) {
				image = repository + ":" + t.Name
			}
		}
	}
	return image
}

// untaggedImage returns the name of a top-level manifest that has no tag, or "" if there is none.
func untaggedImage(g *graph) string {
	isTagged := map[oci.Digest]bool{}
	for _, t := range g.tags {
		isTagged[t.Digest] = true
	}

	for _, m := range g.manifests {
		if d := m.Descriptor.Digest; !isTagged[d] && !g.isPart[d] {
			return g.repo.Path + "@" + d.String()
		}
	}
	return ""
}

// mayKeepLess reports whether r can remove an image that other would keep.
func (r Rule) mayKeepLess(other Rule) bool {
	if r.KeepTags == KeepAll && r.KeepDigests == KeepAll {
		return false
	}
	return r.KeepTags < other.KeepTags || r.KeepDigests < other.KeepDigests ||
		r.KeepPushedWithin < other.KeepPushedWithin || r.KeepPulledWithin < other.KeepPulledWithin
}

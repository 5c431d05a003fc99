package hosted

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math"
	"path"
	"slices"
	"strings"

	"github.com/pullonce/pullonce/internal/catalog"
	"github.com/pullonce/pullonce/internal/imageapi"
	"github.com/pullonce/pullonce/internal/oci"
)

// unusedRules reports for each retention rule whether it matches no hosted image.
func (c Config) unusedRules(v catalog.View) []bool {
	unused := slices.Repeat([]bool{true}, len(c.Retention))
	for _, repository := range v.Repositories("", math.MaxInt) {
		if _, isImport := oci.ImportedAt(repository); isImport {
			continue
		}

		tags := append(v.Tags(repository, "", math.MaxInt), catalog.Tag{}) // "" stands for untagged images
		for i, rule := range c.Retention {
			matches := func(t catalog.Tag) bool { return rule.matches(repository, t.Name) }
			unused[i] = unused[i] && !slices.ContainsFunc(tags, matches)
		}
	}
	return unused
}

// doubt returns why another rule may have been meant to keep a tag that retention removes, or nil. unused is the result
// of unusedRules.
func (c Config) doubt(repository, tag string, unused []bool) (found *imageapi.Doubt) {
	applied := c.ruleIndex(repository, tag)
	for i, rule := range c.Retention {
		if applied < 0 || !c.Retention[applied].mayKeepLess(rule) {
			continue
		}

		name := fmt.Sprint("rule ", i+1) // its pattern names private repositories, and anyone can read the status
		hasTag, _ := path.Match(rule.Tags, tag)
		isNear := i < applied && hasTag && resembles(strings.TrimSuffix(rule.Match.String(), "/*"), repository)
		switch {
		case isNear && unused[i]:
			return &imageapi.Doubt{Reason: name + " matches nothing, but nearly matches the repository", Likely: true}
		case isNear:
			found = &imageapi.Doubt{Reason: name + " nearly matches the repository"}
		case unused[i] && found == nil:
			found = &imageapi.Doubt{Reason: name + " matches nothing"}
		}
	}
	return found
}

// resembles reports whether name may be a misspelling of consecutive elements of the repository's path.
func resembles(name, repository string) bool {
	limit := 1
	if len(name) >= 8 {
		limit = 2
	}

	elements := strings.Split(repository, "/")
	for first := range elements {
		for last := first; last < len(elements); last++ {
			if differsByAtMost(name, strings.Join(elements[first:last+1], "/"), limit) {
				return true
			}
		}
	}
	return false
}

// differsByAtMost reports whether the given number of edits turns a into b. An edit adds, removes or replaces one
// character, or swaps two adjacent characters.
func differsByAtMost(a, b string, edits int) bool {
	for a != "" && b != "" && a[0] == b[0] {
		a, b = a[1:], b[1:]
	}
	if a == "" || b == "" || edits == 0 {
		return len(a)+len(b) <= edits
	}

	isSwap := len(a) > 1 && len(b) > 1 && a[0] == b[1] && a[1] == b[0]
	if isSwap && differsByAtMost(a[2:], b[2:], edits-1) {
		return true
	}
	return differsByAtMost(a[1:], b[1:], edits-1) || differsByAtMost(a[1:], b, edits-1) ||
		differsByAtMost(a, b[1:], edits-1)
}

// Doubts returns the reasons to doubt retention's removals that can still be undone, according to this server's catalog
// replica. Each reason occurs once.
func (r *Registry) Doubts() (doubts []imageapi.Doubt) {
	v := r.catalog.Local()
	for s := range v.Settings(deletedTagKeys, "") {
		var tag deletedTag
		mayHaveDoubt := bytes.Contains(s.Value, []byte(`"doubt"`)) // every status request runs this loop
		if !mayHaveDoubt || json.Unmarshal(s.Value, &tag) != nil || tag.Doubt == nil || r.cfg.hasExpired(tag.Time) {
			continue
		}

		canRestore := v.Keeps(tag.Digest) && !r.replicas.IsLost(tag.Digest)
		if _, isLive := v.Manifest(tag.Repository, tag.Digest); isLive {
			_, isReused := v.Tag(tag.Repository, tag.Name)
			canRestore = !isReused
		}
		if !canRestore {
			continue
		}

		i := slices.IndexFunc(doubts, func(d imageapi.Doubt) bool { return d.Reason == tag.Doubt.Reason })
		if i < 0 {
			i = len(doubts)
			doubts = append(doubts, *tag.Doubt)
		}
		doubts[i].Tags++
		if until := tag.Time.Add(r.cfg.UndoPeriod); doubts[i].Until.IsZero() || until.Before(doubts[i].Until) {
			doubts[i].Until = until
		}
	}
	return doubts
}

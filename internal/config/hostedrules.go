package config

import (
	"cmp"
	"errors"
	"net/netip"
	"net/url"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/pullonce/pullonce/internal/auth"
	"github.com/pullonce/pullonce/internal/hosted"
	"github.com/pullonce/pullonce/internal/rollout"
)

// parsedKey returns a ruleKey that parses a single value and stores it in the field returned by target.
func parsedKey[R, T any](name string, parse parser[T], target func(*R) *T) ruleKey[R] {
	return ruleKey[R]{name: name, set: func(rule *R, texts []string) (err error) {
		*target(rule), err = parse(texts[0])
		return err
	}}
}

var errNoMatch = errors.New(
	`"match" is required: specify a repository pattern without the hosted prefix, such as team/*, or "*" for all`)

func retentionSyntax() ruleSyntax[hosted.Rule] {
	const example = "{match: team/*, keep_tags: 20, keep_digests: 3}"
	return ruleSyntax[hosted.Rule]{
		listExample: example,
		ruleExample: example,
		jsonExample: `[{"match":"team/*","keep_digests":3}]`,
		defaults:    hosted.DefaultRule(),
		keys: []ruleKey[hosted.Rule]{
			parsedKey("match", auth.ParsePattern, func(r *hosted.Rule) *auth.Pattern { return &r.Match }),
			parsedKey("tags", tagPattern, func(r *hosted.Rule) *string { return &r.Tags }),
			parsedKey("keep_tags", intInRange(0, 1<<20), func(r *hosted.Rule) *int { return &r.KeepTags }),
			parsedKey("keep_digests", intInRange(1, 1<<20), func(r *hosted.Rule) *int { return &r.KeepDigests }),
			parsedKey("keep_pushed_within", zeroOrDurationAtLeast(time.Second), func(r *hosted.Rule) *time.Duration {
				return &r.KeepPushedWithin
			}),
			parsedKey("keep_pulled_within", zeroOrDurationAtLeast(time.Second), func(r *hosted.Rule) *time.Duration {
				return &r.KeepPulledWithin
			}),
		},
		check: func(r hosted.Rule) (string, error) {
			switch {
			case r.Match == auth.Pattern{}:
				return "", errNoMatch
			case r.KeepTags == 0 && r.KeepPushedWithin == 0:
				return ".keep_tags", errors.New(
					"a value of 0 would delete newly pushed tags: also set keep_pushed_within")
			case r.KeepPushedWithin > 0 && r.KeepTags == hosted.KeepAll && r.KeepDigests == hosted.KeepAll:
				return ".keep_pushed_within", errors.New("has no effect on its own: also set keep_tags or keep_digests")
			}
			return "", nil
		},
	}
}

// tagGlob matches a glob that consists of wildcards and the characters of a tag. No tag matches anything else, such as
// a list or a regular expression. The shell's [!v] is excluded too, because path.Match reads it as "! or v".
var tagGlob = regexp.MustCompile(`^(([\w*?]|\[[^!][^]]*\])(\\?[.-])*)+$`)

// tagPattern checks that text is a pattern for path.Match that can match a tag, and returns it unchanged.
func tagPattern(text string) (string, error) {
	if _, err := path.Match(text, ""); err != nil || !tagGlob.MatchString(text) {
		return "", errors.New("invalid tag pattern: expected one glob such as pr-*, v[0-9]* or [^v]*, " +
			"not a list, a negation or a regular expression")
	}
	return text, nil
}

// checkHostedRules rejects rules that can never apply. Such a retention rule would leave the images that it was meant
// to keep to another rule, which may delete them.
func (l *loader) checkHostedRules() {
	n := l.settings.Node
	for _, rule := range n.Rollout.OnPush {
		l.checkHostedPattern("hosted.on_push", rule.Match)
	}

	for i, rule := range n.Hosted.Retention {
		l.checkHostedPattern("hosted.retention", rule.Match)

		j := slices.IndexFunc(n.Hosted.Retention[:i], func(earlier hosted.Rule) bool { return covers(earlier, rule) })
		if j >= 0 {
			l.reportf("hosted.retention", "rule %d never applies, because rule %d matches all its tags first: "+
				"put the more specific rule first", i+1, j+1)
		}
	}
}

// checkHostedPattern rejects a pattern that begins with the hosted prefix or with an address of the farm's registry.
func (l *loader) checkHostedPattern(key string, match auth.Pattern) {
	n := l.settings.Node
	first, rest, _ := strings.Cut(match.String(), "/")
	_, err := netip.ParseAddr(first)
	isListed := strings.Contains(first, ".") && slices.Contains(n.Registry.Hosts, first)
	isAddress := err == nil || first == "localhost" || isListed

	if second, below, _ := strings.Cut(rest, "/"); second != "" && second == n.Hosted.Prefix {
		isAddress = true // only an address can precede the prefix
		rest = below
	}

	if isAddress {
		l.reportf(key, "the pattern %s matches nothing: omit the registry's address, as in %q",
			match, cmp.Or(rest, "*"))
		return
	}
	l.checkOmitsRegistry(key, n.Hosted.Prefix, match)
}

var globClass = regexp.MustCompile(`\[.*?\]`)

// covers reports whether a matches every tag that b matches. It returns false if in doubt.
func covers(a, b hosted.Rule) bool {
	// Matching b's pattern as text is conclusive if a has no wildcard other than the asterisk.
	isWider, _ := path.Match(a.Tags, globClass.ReplaceAllString(b.Tags, "?"))
	isWider = isWider && !strings.ContainsAny(a.Tags, "?[")

	return a.Match.Match(b.Match.String()) && (a.Tags == b.Tags || isWider)
}

func onPushSyntax() ruleSyntax[rollout.PushRule] {
	const example = "{match: team/*, warm: all, webhook: https://ci.example/pushed}"
	hosts := func(text string) (string, error) { return text, rollout.CheckHosts(text) }
	return ruleSyntax[rollout.PushRule]{
		listExample: example,
		ruleExample: example,
		jsonExample: `[{"match":"team/*","warm":"all"}]`,
		keys: []ruleKey[rollout.PushRule]{
			parsedKey("match", auth.ParsePattern, func(r *rollout.PushRule) *auth.Pattern { return &r.Match }),
			parsedKey("warm", hosts, func(r *rollout.PushRule) *string { return &r.Warm }),
			parsedKey("webhook", webhookURL, func(r *rollout.PushRule) *string { return &r.Webhook }),
		},
		check: func(r rollout.PushRule) (string, error) {
			switch {
			case r.Match == auth.Pattern{}:
				return "", errNoMatch
			case r.Warm == "" && r.Webhook == "":
				return "", errors.New("the rule has no action: set \"warm\", \"webhook\" or both")
			}
			return "", nil
		},
	}
}

// webhookURL checks that text is an HTTP or HTTPS URL and returns it unchanged. Errors omit the URL because it may
// contain a secret.
func webhookURL(text string) (string, error) {
	if u, err := url.Parse(text); err != nil || !isHTTP(u) {
		return "", errors.New("expected a URL that begins with http:// or https://")
	}
	return text, nil
}

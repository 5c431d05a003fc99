package config

import (
	"errors"
	"net/url"
	"path"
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

// tagPattern checks that text is a pattern for path.Match, and returns it unchanged.
func tagPattern(text string) (string, error) {
	if _, err := path.Match(text, ""); err != nil || text == "" {
		return "", errors.New("invalid tag pattern: expected a glob such as pr-* or v[0-9]*")
	}
	return text, nil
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

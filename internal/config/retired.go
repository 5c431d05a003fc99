package config

import (
	"slices"
	"strings"
)

// A retiredKey is a key that is no longer supported. Using it normally causes only a warning, so that nodes still start
// after an upgrade. If ignoring the key would weaken security, set isFatal to report an error instead.
// docs/configuration.md lists the nonfatal keys.
type retiredKey struct {
	path, advice string
	isFatal      bool
}

// retiredKeys returns the keys that have been removed. There are none yet.
func retiredKeys() []retiredKey { return nil }

// IgnoredKeys returns the unsupported keys that Load ignores with a warning. Only Path and Env are set.
func IgnoredKeys() (keys []Key) {
	for _, k := range retiredKeys() {
		if !k.isFatal {
			keys = append(keys, Key{Path: k.path, Env: envName(k.path)})
		}
	}
	return keys
}

func (l *loader) isRetiredSection(path string) bool {
	return slices.ContainsFunc(l.retired, func(k retiredKey) bool { return strings.HasPrefix(k.path, path+".") })
}

// reportUnknown reports an unknown key, using text as the error message. If matches returns true for a retired key's
// path, the message is the retired key's advice instead, and is only a warning unless isFatal is set.
func (l *loader) reportUnknown(at origin, key, text string, matches func(path string) bool) {
	keys := l.retired
	switch i := slices.IndexFunc(keys, func(k retiredKey) bool { return matches(k.path) }); {
	case i < 0:
		l.problems.add(at, key, text)
	case keys[i].isFatal:
		l.problems.add(at, key, keys[i].advice)
	default:
		warning := Problem{Source: at.String(), Key: key, Text: keys[i].advice, IsWarning: true}
		l.settings.Warnings = append(l.settings.Warnings, warning)
	}
}

package config

import (
	"maps"
	"slices"
)

// A values struct is a snapshot of the configuration, taken before host-dependent settings are derived.
type values struct {
	texts     map[string]string // formatted values, by key path
	upstreams []string
}

func (l *loader) values() values {
	v := values{texts: make(map[string]string), upstreams: slices.Collect(maps.Keys(l.settings.upstreams))}
	for _, k := range l.keys {
		v.texts[k.Path] = k.field.text()
	}
	return v
}

// ChangedKeys returns the sorted paths of the keys whose values differ between c and next. An added or removed upstream
// is reported as the single path "upstreams.<name>".
func (c Config) ChangedKeys(next Config) []string {
	var changed []string
	for path, text := range c.values.texts {
		if other, ok := next.values.texts[path]; ok && other != text {
			changed = append(changed, path)
		}
	}

	for _, name := range slices.Concat(c.values.upstreams, next.values.upstreams) {
		if slices.Contains(c.values.upstreams, name) != slices.Contains(next.values.upstreams, name) {
			changed = append(changed, "upstreams."+name)
		}
	}

	slices.Sort(changed)
	return changed
}

package registriesconf_test

import (
	"maps"
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/engine/registriesconf"
)

const config = `
[[registry]]
location = "a.test/"
future = 1
mirror = [{location = "first.test"}]
[[registry]]
prefix = "a.test"
location = "ignored.test"
[[registry]]
location = "a.test:443/team"
[[registry]]
location = "a.test/team"
[[registry]]
location = "a.test:5000/team"
[[registry]]
location = "a.testing/team"
[[registry]]
prefix = "*.wild.test"
blocked = true
`

func parse(t *testing.T, text string) registriesconf.Entries {
	t.Helper()
	entries, err := registriesconf.Parse(text)
	if err != nil {
		t.Fatal(err)
	}
	return entries
}

func TestPrefixesCoverRegistry(t *testing.T) {
	got := parse(t, config).Prefixes("a.test")
	if want := []string{"a.test", "a.test:443", "a.test/team", "a.test:443/team"}; !slices.Equal(got, want) {
		t.Errorf("Prefixes = %q; want %q", got, want)
	}
}

func TestForFindsApplicableEntry(t *testing.T) {
	entries := parse(t, config)
	if entry, name := entries.For("a.test:443"); entry.FirstSource() != "first.test" || entry.Redirects(name) {
		t.Errorf("For(a.test:443) = %v, %q; want the first entry for a.test, without a redirect", entry, name)
	}

	for prefix, want := range map[string]bool{"x.y.wild.test": true, "x.wild.test:443": true, "wild.test": false} {
		if entry, _ := entries.For(prefix); entry.IsBlocked() != want {
			t.Errorf("For(%s) = %v; want blocked = %t", prefix, entry, want)
		}
	}
}

func TestWithMirrorsKeepsUnknownKeys(t *testing.T) {
	derived := parse(t, config)["a.test"].WithMirrors("a.test:443", registriesconf.Entry{"location": "node.test"})
	text, err := registriesconf.Format([]registriesconf.Entry{derived})

	got := parse(t, text)["a.test:443"]
	if err != nil || got["future"] != int64(1) || len(got.Mirrors()) != 1 || got.FirstSource() != "node.test" {
		t.Errorf("Format = %q, %v; want the key \"future\" and only the mirror node.test", text, err)
	}
}

// A mirror that is used only for digests would not apply pins.
func TestWithMirrorsUsesFirstForTags(t *testing.T) {
	entry := parse(t, "[[registry]]\nlocation = 'a.test'\nmirror-by-digest-only = true\nmirror = [{location = 'b'}]")
	derived := entry["a.test"].WithMirrors("a.test", registriesconf.Entry{}, entry["a.test"].Mirrors()...)

	mirrors := derived.Mirrors()
	if derived["mirror-by-digest-only"] != nil || len(mirrors[0]) > 0 ||
		mirrors[1]["pull-from-mirror"] != "digest-only" {
		t.Errorf("WithMirrors = %v; want only the second mirror restricted to digests", derived)
	}
}

func FuzzParse(f *testing.F) {
	f.Add(config)
	f.Add("registry = [{location = 1, mirror = 2}]")

	f.Fuzz(func(t *testing.T, text string) {
		entries, _ := registriesconf.Parse(text)
		var derived []registriesconf.Entry
		for prefix, entry := range entries {
			derived = append(derived, entry.WithMirrors(prefix, registriesconf.Entry{}, entry.Mirrors()...))
		}

		formatted, err := registriesconf.Format(derived)
		if err != nil {
			t.Skip("TOML cannot encode every value that it decodes")
		}
		got, want := slices.Sorted(maps.Keys(parse(t, formatted))), slices.Sorted(maps.Keys(entries))
		if !slices.Equal(got, want) {
			t.Errorf("prefixes after a round trip = %q; want %q", got, want)
		}
	})
}

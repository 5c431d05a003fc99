package config_test

import (
	"slices"
	"testing"

	"github.com/pullonce/pullonce/internal/config"
)

func TestChangedKeysIgnoresEquivalentValues(t *testing.T) {
	before := load(t, config.Sources{File: file(t, `
zone: a
cache: {max_size: 1GiB}
hosted: {retention: [{match: team/*, keep_tags: 3}]}
upstreams:
  a.io: {credentials: [{match: "*", helper: pass}]}
  b.io: {shared: [team/*], credentials: [{helper: pass}]}
  c.io: {}`)})
	after := load(t, config.Sources{File: file(t, `
prefetch: true # the default
cache: {max_size: 1024M}
hosted: {retention: [{keep_tags: 3, match: "team/*"}]}
upstreams:
  a.io: {credentials: [{match: "*", helper: other}]}
  b.io: {shared: [team/*], credentials: [{helper: pass}], tag_ttl: 7m}
  d.io: {}`)})

	want := []string{"upstreams.a.io.credentials", "upstreams.b.io.tag_ttl", "upstreams.c.io", "upstreams.d.io", "zone"}
	if got := before.ChangedKeys(after); !slices.Equal(got, want) {
		t.Errorf("ChangedKeys() = %q; want %q", got, want)
	}
}

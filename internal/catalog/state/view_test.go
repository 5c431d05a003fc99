package state

import (
	"bytes"
	"fmt"
	"io"
	"strings"
	"testing"
)

func TestViewIsImmutable(t *testing.T) {
	s := newScript(t)
	m := image("app", "m")
	m.Tags = []string{"1"}
	s.must(m)
	v := s.View()
	before := dump(v.s)

	for i := range 2000 {
		put := image("app", fmt.Sprint("m", i))
		put.Tags = []string{"1", fmt.Sprint("t", i)}
		s.must(put)
		s.must(AddRepoLink{"app", blob(fmt.Sprint("b", i)), 1})
	}
	s.must(DeleteManifest{"app", blob("m")})

	if after := dump(v.s); after != before {
		t.Errorf("later commands modified an existing view; before:\n%s\nafter:\n%.2000s", before, after)
	}
}

// dump formats the state as text for comparison, including derived data such as reference counts.
func dump(s *state) string {
	var b strings.Builder
	line := func(kind string, item any) { fmt.Fprintf(&b, "%s %+v\n", kind, item) }
	fmt.Fprintf(&b, "index %d clock %d written %t\n", s.index, s.clock, s.written)

	for x := range s.repoLinks.all() {
		line("link", x)
	}
	for x := range s.manifests.all() {
		line("manifest", fmt.Sprintf("%+v tagged %d", *x.Manifest, x.tagged))
	}
	for x := range s.tags.all() {
		line("tag", x)
	}
	for x := range s.pins.all() {
		line("pin", x)
	}
	for x := range s.settings.all() {
		line("setting", x)
	}

	for x := range s.refCounts.all() {
		line("hold", x)
	}
	for x := range s.referrers.all() {
		line("referrer", x)
	}
	for x := range s.expiries.all() {
		line("expiry", x)
	}

	return b.String()
}

// snapshotOf returns the serialized snapshot of the machine's state.
func snapshotOf(t testing.TB, m *Machine) []byte {
	t.Helper()
	var b bytes.Buffer
	n, err := m.View().WriteTo(&b)
	if err != nil || n != int64(b.Len()) {
		t.Fatalf("WriteTo() = %d, %v; want %d, nil", n, err, b.Len())
	}
	return b.Bytes()
}

func restoreMachine(t testing.TB, raw []byte) *Machine {
	t.Helper()
	m := NewMachine()
	if err := m.Restore(io.NopCloser(bytes.NewReader(raw))); err != nil {
		t.Fatalf("Restore: %v", err)
	}
	return m
}
